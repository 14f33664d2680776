{{- /* The name of the StatefulSet. All other names begin with it. */}}
{{- define "trilith.clusterName" }}
  {{- if .Values.fullnameOverride }}{{ .Values.fullnameOverride }}
  {{- else if .Values.nameOverride }}{{ .Release.Name }}-{{ .Values.nameOverride }}
  {{- else }}{{ .Release.Name }}
  {{- end }}
{{- end }}

{{- /* The `metadata` of an object. Takes `root`, a `name`, and optionally its own `labels` and `annotations`. */}}
{{- define "trilith.metadata" -}}
metadata:
  name: {{ .name }}
  {{- with merge (dict) (.labels | default dict) (.root.Values.commonLabels | default dict) }}
  labels: {{ toJson . }}
  {{- end }}
  {{- with merge (dict) (.annotations | default dict) (.root.Values.commonAnnotations | default dict) }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}

{{- /* The labels of every pod, as JSON. */}}
{{- define "trilith.podLabels" }}
  {{- merge (dict) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toJson }}
{{- end }}

{{- /* The highest number of members that the schema allows. */}}
{{- define "trilith.membersMax" }}9{{ end }}

{{- define "trilith.scheme" }}{{ ternary "https" "http" .Values.tls.enabled }}{{ end }}
{{- define "trilith.serverSecret" }}
  {{- .Values.tls.serverSecret | default (print (include "trilith.clusterName" .) "-server-tls") }}
{{- end }}
{{- define "trilith.peerSecret" }}
  {{- .Values.tls.peerSecret | default (print (include "trilith.clusterName" .) "-peer-tls") }}
{{- end }}

{{- /* An issuer may sign clients' certificates too, so its signature alone must not admit a peer. */}}
{{- define "trilith.peerCommonName" }}
  {{- if .Values.tls.peerCommonName }}{{ .Values.tls.peerCommonName }}
  {{- else if .Values.tls.certManager.issuerRef }}
    {{- print "peer." (include "trilith.clusterName" .) "." .Release.Namespace | trunc 64 }}
  {{- end }}
{{- end }}

{{- /* The source of root's password; empty without authentication. */}}
{{- define "trilith.password" }}
  {{- with .Values.auth }}
    {{- if or .rootPassword .existingSecret }}
      {{- $secret := .existingSecret | default (print (include "trilith.clusterName" $) "-root") }}
      {{- dict "secretKeyRef" (dict "name" $secret "key" .secretKey) | toJson }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The client URLs of the members from `first` to below `end`, as part of a quoted string. Takes `root`. */}}
{{- define "trilith.endpoints" }}
  {{- $name := include "trilith.clusterName" .root }}
  {{- range $index, $n := untilStep (int .first) (int .end) 1 }}
    {{- if $index }}{{ ",\\\n" }}{{ end }}{{ include "trilith.scheme" $.root }}://{{ $name }}-{{ $n }}.$(DOMAIN):2379
  {{- end }}
{{- end }}

{{- /* The flags that a member and its restore must agree on. */}}
{{- define "trilith.memberFlags" -}}
{{- $scheme := include "trilith.scheme" . -}}
- --name=$(POD)
- --data-dir=/var/lib/etcd/data
{{- if .Values.storage.log.enabled }}
- --wal-dir=/var/lib/etcd-log/wal
{{- end }}
- --initial-advertise-peer-urls={{ $scheme }}://$(POD).$(DOMAIN):2380
- "--initial-cluster=
  {{- range $n := until (int .Values.members) }}
    {{- $pod := print (include "trilith.clusterName" $) "-" $n }}
    {{- if $n }}{{ ",\\\n  " }}{{ end }}{{ $pod }}={{ $scheme }}://{{ $pod }}.$(DOMAIN):2380
  {{- end }}"
{{- end }}

{{- define "trilith.peerTlsFlags" -}}
- --peer-cert-file=/etc/trilith/peer/tls.crt
- --peer-key-file=/etc/trilith/peer/tls.key
- --peer-trusted-ca-file=/etc/trilith/peer/ca.crt
{{- end }}

{{- /* The fields of every pod. */}}
{{- define "trilith.pod" -}}
automountServiceAccountToken: false
# A service named etcd would otherwise set ETCD_ variables.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- $fields := pick .Values "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- range $field, $value := set $fields "imagePullSecrets" .Values.image.pullSecrets }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The fields of every container. The caller may continue `env`. */}}
{{- define "trilith.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - name: POD
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  - name: NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  - name: DOMAIN
    value: {{ include "trilith.clusterName" . }}.$(NAMESPACE).svc
{{- end }}

{{- /* What a member and its restore share. It continues `env`, and the caller may continue `volumeMounts`. */}}
{{- define "trilith.dataAccess" }}
  {{- range $name, $value := dict "AWS_REGION" .Values.s3.region "AWS_ENDPOINT_URL_S3" .Values.s3.endpoint }}
  {{- if $value }}
  - {name: {{ $name }}, value: {{ quote $value }}}
  {{- end }}
  {{- end }}
  {{- range .Values.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{- with .Values.s3.existingSecret }}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
resources: {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/etcd}
  {{- if .Values.storage.log.enabled }}
  - {name: log, mountPath: /var/lib/etcd-log}
  {{- end }}
  {{- $mountsTmp := false }}
  {{- range .Values.extraVolumeMounts }}
  {{- $mountsTmp = or $mountsTmp (eq (clean .mountPath) "/tmp") }}
  - {{ toJson . }}
  {{- end }}
  {{- if not $mountsTmp }}
  # etcdutl needs a writable directory.
  - {name: trilith-tmp, mountPath: /tmp}
  {{- end }}
{{- end }}

{{- define "trilith.etcdctlTls" -}}
- {name: ETCDCTL_CACERT, value: /etc/trilith/server/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/trilith/server/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/trilith/server/tls.key}
{{- end }}
