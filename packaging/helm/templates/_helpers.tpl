{{- define "trilith.scheme" }}{{ ternary "https" "http" .Values.tls.enabled }}{{ end }}
{{- define "trilith.serverSecret" }}
  {{- .Values.tls.serverSecret | default (print .Release.Name "-server-tls") }}
{{- end }}
{{- define "trilith.peerSecret" }}
  {{- .Values.tls.peerSecret | default (print .Release.Name "-peer-tls") }}
{{- end }}

{{- /* An issuer may sign clients' certificates too, so its signature alone must not admit a peer. */}}
{{- define "trilith.peerCommonName" }}
  {{- if .Values.tls.peerCommonName }}{{ .Values.tls.peerCommonName }}
  {{- else if .Values.tls.certManager.issuerRef }}{{ print "peer." .Release.Name "." .Release.Namespace | trunc 64 }}
  {{- end }}
{{- end }}

{{- /* The source of root's password; empty without authentication. */}}
{{- define "trilith.password" }}
  {{- with .Values.auth }}
    {{- if or .rootPassword .existingSecret }}
      {{- $secret := .existingSecret | default (print $.Release.Name "-root") }}
      {{- dict "secretKeyRef" (dict "name" $secret "key" .secretKey) | toJson }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The members' client URLs, as part of a quoted string. */}}
{{- define "trilith.endpoints" }}
  {{- range $n := until (int .Values.members) }}
    {{- if $n }}{{ ",\\\n" }}{{ end }}{{ include "trilith.scheme" $ }}://{{ $.Release.Name }}-{{ $n }}.$(DOMAIN):2379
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
    {{- $pod := print $.Release.Name "-" $n }}
    {{- if $n }}{{ ",\\\n  " }}{{ end }}{{ $pod }}={{ $scheme }}://{{ $pod }}.$(DOMAIN):2380
  {{- end }}"
{{- if .Values.tls.enabled }}
- --peer-cert-file=/etc/trilith/peer/tls.crt
- --peer-key-file=/etc/trilith/peer/tls.key
- --peer-trusted-ca-file=/etc/trilith/peer/ca.crt
{{- end }}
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
    value: {{ .Release.Name }}.$(NAMESPACE).svc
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
  {{- range .Values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- /* The number of members before this upgrade; empty if Helm cannot see a StatefulSet. */}}
{{- define "trilith.currentMembers" }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
    {{- range (first .spec.template.spec.containers).command }}
      {{- if hasPrefix "--initial-cluster=" . }}{{ splitList "," . | len }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- define "trilith.etcdctlTls" -}}
- {name: ETCDCTL_CACERT, value: /etc/trilith/server/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/trilith/server/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/trilith/server/tls.key}
{{- end }}
