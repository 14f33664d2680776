{{- /* Jobs that run etcdctl. Each may be repeated. */}}
{{- $name := include "trilith.name" . }}
{{- $members := int .Values.members }}
{{- $jobs := dict }}

{{- if include "trilith.password" . }}
  {{- $_ := set $jobs "auth" (dict "events" "post-install,post-upgrade" "args" (list "auth" "init")) }}
{{- end }}

{{- /*
Members leave before their pods stop, since the quorum may need them until then. An upgrade that removes none has no
such hook, because it may be the cure for a lost quorum. A rollback renders nothing, so it cannot tell.
*/}}
{{- $membersMax := 9 }}
{{- if lt $members $membersMax }}
  {{- $args := list "member" "retire" }}
  {{- range untilStep $members $membersMax 1 }}
    {{- $args = printf "%s://%s-%d.$(DOMAIN):2380" (include "trilith.scheme" $) $name . | append $args }}
  {{- end }}
  {{- $shrinks := gt (include "trilith.currentMembers" . | int) $members }}
  {{- $events := ternary "pre-upgrade,pre-rollback" "pre-rollback" $shrinks }}
  {{- $_ := set $jobs "retire" (dict "events" $events "args" $args) }}
{{- end }}

{{- range $purpose, $job := $jobs }}
---
apiVersion: batch/v1
kind: Job
{{- $hook := dict "helm.sh/hook" $job.events "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{ include "trilith.metadata" (dict "root" $ "name" (print $name "-" $purpose) "annotations" $hook) }}
spec:
  {{- if eq $purpose "retire" }}
  # It must not remove members after Helm has given up.
  activeDeadlineSeconds: 240
  {{- else }}
  # The members may wait for their volumes or their restore, and must not stay without a password then.
  backoffLimit: 1000
  {{- end }}
  template:
    metadata:
      labels: {{ include "trilith.podLabels" $ }}
      annotations: {{ $.Values.podAnnotations | default dict | toJson }}
    spec:
      restartPolicy: OnFailure
      {{- include "trilith.pod" $ | nindent 6 }}
      {{- with ($.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
        - name: etcdctl
          command: {{ prepend $job.args "etcdctl" | toJson }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 64Mi}
          {{- include "trilith.container" $ | nindent 10 }}
            - name: ETCDCTL_ENDPOINTS
              value: "{{ include "trilith.endpoints" $ | indent 16 | trim }}"
            - {name: ETCDCTL_COMMAND_TIMEOUT, value: 60s}
            {{- with include "trilith.password" $ }}
            - {name: ETCDCTL_USER, value: root}
            - {name: ETCDCTL_PASSWORD, valueFrom: {{ . }}}
            {{- end }}
      {{- if $.Values.tls.enabled }}
            {{- include "trilith.etcdctlTls" $ | nindent 12 }}
          volumeMounts:
            - {name: server-tls, mountPath: /etc/trilith/server, readOnly: true}
      volumes:
        - {name: server-tls, secret: {secretName: {{ include "trilith.serverSecret" $ | quote }}}}
      {{- end }}
{{- end }}
