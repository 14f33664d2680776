{{- /* The `spec` of the members' pods. Any change of it restarts them. */}}
{{- define "trilith.memberSpec" }}
{{- $name := include "trilith.clusterName" . }}
{{- $scheme := include "trilith.scheme" . }}
{{- $selector := printf "{matchLabels: {app: %s}}" $name }}
{{- $endpoints := include "trilith.endpoints" (dict "root" . "first" 0 "end" .Values.members) }}
{{- $restores := or .Values.restore.url .Values.restore.snapshot }}
{{- $dataAccess := include "trilith.dataAccess" . | trimPrefix "\n" -}}
spec:
  {{- include "trilith.pod" . | nindent 2 }}
  {{- $affinity := .Values.affinity | default dict }}
  {{- /* No second spread constraint: the scheduler would ignore both for nodes without a zone. */}}
  {{- $spreads := and (ne .Values.spread.nodes "none") (not $affinity.podAntiAffinity) }}
  {{- if or $affinity $spreads }}
  affinity:
    {{- range $kind, $rules := $affinity }}
    {{- if $rules }}
    {{ $kind }}: {{ toJson $rules }}
    {{- end }}
    {{- end }}
    {{- if $spreads }}
    {{- $term := printf "{topologyKey: kubernetes.io/hostname, labelSelector: %s}" $selector }}
    podAntiAffinity:
      {{ .Values.spread.nodes }}DuringSchedulingIgnoredDuringExecution:
        {{- if eq .Values.spread.nodes "required" }}
        - {{ $term }}
        {{- else }}
        - weight: 100
          podAffinityTerm: {{ $term }}
        {{- end }}
    {{- end }}
  {{- end }}
  {{- if ne .Values.spread.zones "none" }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: topology.kubernetes.io/zone
      whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
      labelSelector: {{ $selector }}
  {{- end }}
  volumes:
    - {name: trilith-tmp, emptyDir: {}}
    {{- if .Values.tls.enabled }}
    - {name: server-tls, secret: {secretName: {{ include "trilith.serverSecret" . | quote }}}}
    - {name: peer-tls, secret: {secretName: {{ include "trilith.peerSecret" . | quote }}}}
    {{- end }}
    {{- if $restores }}
    {{- with .Values.restore.identitySecret }}
    # Optional, so that pods still start after the key has been removed from the cluster.
    - {name: restore-identity, secret: {secretName: {{ quote . }}, optional: true}}
    {{- end }}
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
  {{- if $restores }}
  {{- with .Values.restore }}
  initContainers:
    - name: restore
      {{- include "trilith.container" $ | nindent 6 }}
      {{- $dataAccess | nindent 6 }}
        {{- if $.Values.tls.enabled }}
        - {name: peer-tls, mountPath: /etc/trilith/peer, readOnly: true}
        {{- end }}
        {{- if .identitySecret }}
        - {name: restore-identity, mountPath: /etc/trilith/age, readOnly: true}
        {{- end }}
      command:
        - etcdutl
        - {{ empty .url | ternary "snapshot" "backup" }}
        - restore
        - {{ or .url .snapshot | quote }}
        - --if-needed
        {{- include "trilith.memberFlags" $ | nindent 8 }}
        {{- /* The etcdutl of release 0.2 lacks these flags. */}}
        {{- if and $.Values.tls.enabled (not (hasPrefix "0.2." $.Values.image.tag)) }}
        {{- include "trilith.peerTlsFlags" $ | nindent 8 }}
        {{- end }}
        {{- range $flag, $value := dict "to-revision" (int64 .toRevision) "to-time" .toTime "chain" .chain }}
        {{- if $value }}
        - {{ print "--" $flag "=" $value | quote }}
        {{- end }}
        {{- end }}
        {{- if int64 .bumpRevision }}
        - --bump-revision={{ int64 .bumpRevision }}
        - --mark-compacted
        {{- if .url }}
        - --bump-from-highest
        {{- end }}
        {{- end }}
        {{- if .identitySecret }}
        - --identity=/etc/trilith/age/identity
        {{- end }}
  {{- end }}
  {{- end }}
  containers:
    - name: etcd
      {{- include "trilith.container" . | nindent 6 }}
        {{- with include "trilith.password" . }}
        - {name: ETCD_DISCOVERY_USER, value: root}
        - {name: ETCD_DISCOVERY_PASSWORD, valueFrom: {{ . }}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        # For `kubectl exec POD -- etcdctl`.
        - {name: ETCDCTL_ENDPOINTS, value: "https://$(POD).$(DOMAIN):2379"}
        {{- include "trilith.etcdctlTls" . | nindent 8 }}
        {{- end }}
      {{- $dataAccess | nindent 6 }}
        {{- if .Values.tls.enabled }}
        - {name: server-tls, mountPath: /etc/trilith/server, readOnly: true}
        - {name: peer-tls, mountPath: /etc/trilith/peer, readOnly: true}
        {{- end }}
      command:
        - etcd
        {{- include "trilith.memberFlags" . | nindent 8 }}
        {{- if .Values.tls.enabled }}
        {{- include "trilith.peerTlsFlags" . | nindent 8 }}
        {{- end }}
        - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
        - --advertise-client-urls={{ $scheme }}://$(POD).$(DOMAIN):2379
        - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
        - --listen-metrics-urls=http://0.0.0.0:2381
        # A member that has lost its volume joins again. A new cluster begins only if all volumes are empty.
        - "--trilith-join={{ $endpoints | indent 10 | trim }}"
        {{- /* A release that is to be restored must never start empty. */}}
        {{- if not $restores }}
        - --trilith-bootstrap
        {{- end }}
        {{- if .Values.tls.enabled }}
        - --cert-file=/etc/trilith/server/tls.crt
        - --key-file=/etc/trilith/server/tls.key
        {{- if .Values.tls.clientAuth }}
        - --client-cert-auth
        - --trusted-ca-file=/etc/trilith/server/ca.crt
        {{- end }}
        - --discovery-cacert=/etc/trilith/server/ca.crt
        - --discovery-cert=/etc/trilith/server/tls.crt
        - --discovery-key=/etc/trilith/server/tls.key
        - --peer-client-cert-auth
        # DNS lags behind the address of a new pod.
        - --peer-skip-client-san-verification
        {{- with include "trilith.peerCommonName" . }}
        - {{ print "--peer-cert-allowed-cn=" . | quote }}
        {{- end }}
        {{- end }}
        {{- if .Values.backup.url }}
        - {{ print "--trilith-backup-url=" .Values.backup.url | quote }}
        - --trilith-backup-base-interval={{ .Values.backup.baseInterval }}
        - --trilith-backup-max-age={{ .Values.backup.maxAge }}
        {{- range .Values.backup.recipients }}
        - {{ print "--trilith-backup-recipient=" . | quote }}
        {{- end }}
        {{- end }}
        {{- range .Values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
      startupProbe:
        httpGet: {path: /livez, port: metrics}
        timeoutSeconds: 10
        failureThreshold: 180
      livenessProbe:
        httpGet: {path: /livez, port: metrics}
        timeoutSeconds: 10
        failureThreshold: 8
      readinessProbe:
        httpGet: {path: /readyz, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 10
{{- end }}

{{- /* Covers all that the chart puts into the members' pod template. */}}
{{- define "trilith.podChecksum" }}
  {{- $spec := include "trilith.memberSpec" . | fromYaml }}
  {{- list (include "trilith.podLabels" .) (.Values.podAnnotations | default dict) $spec | toJson | sha256sum }}
{{- end }}
