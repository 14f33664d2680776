{{- /* Jobs that run etcdctl. Each may be repeated. */}}
{{- $name := include "trilith.clusterName" . }}
{{- $members := int .Values.members }}
{{- $running := include "trilith.running" . | fromJson }}
{{- $jobs := dict }}

{{- if include "trilith.password" . }}
  {{- /* The members may wait for their volumes or their restore, and must not stay without a password then. */}}
  {{- $job := dict "args" (list "auth" "init") "spec" (dict "backoffLimit" 1000) }}
  {{- if or (not $running) $running.readyPods }}
    {{- $_ := set $jobs (print $name "-auth") (set $job "events" "post-install,post-upgrade") }}
  {{- else }}
    {{- /*
    Helm would wait for a hook, and after a timeout it omits the notes that say how to start the members. A job cannot
    be changed, so each revision has its own.
    */}}
    {{- $_ := set $jobs (print $name "-auth-" .Release.Revision) $job }}
  {{- end }}
{{- end }}

{{- /*
A rollback renders nothing, so jobs take the place of upgrade-checks.yaml. One fails if its member is down, or has been
removed. The last pod may be down: a failed rollout stops there, and a rollback replaces that pod first. Of a failed
job, Helm reports the name, so the name gives the reason.

The member list is a linearizable read, as in the readiness probe. `endpoint health` would also fail on NOSPACE, which
the rollback may cure.
*/}}
{{- range $n := until (sub $members 1 | int) }}
  {{- $job := dict "events" "pre-rollback" "args" (list "member" "list") "first" $n "end" (add1 $n) }}
  {{- $job = merge $job (dict "timeout" "10s" "restartPolicy" "Never") }}
  {{- $_ := set $job "spec" (dict "backoffLimit" 0) }}
  {{- /* It runs before any member is removed. */}}
  {{- $_ := set $job "annotations" (dict "helm.sh/hook-weight" "-1" "helm.sh/hook-output-log-policy" "hook-failed") }}
  {{- $_ := set $jobs (print (trunc 31 $name | trimSuffix "-") "-rollback-needs-healthy-member-" $n) $job }}
{{- end }}

{{- /*
Members leave before their pods stop, since the quorum may need them until then. An upgrade that removes none has no
such hook, because it may be the cure for a lost quorum. A rollback renders nothing, so it cannot tell.
*/}}
{{- $membersMax := include "trilith.membersMax" . | int }}
{{- if lt $members $membersMax }}
  {{- $args := list "member" "retire" }}
  {{- range untilStep $members $membersMax 1 }}
    {{- $args = printf "%s://%s-%d.$(DOMAIN):2380" (include "trilith.scheme" $) $name . | append $args }}
  {{- end }}
  {{- $events := ternary "pre-upgrade,pre-rollback" "pre-rollback" (gt (int $running.members) $members) }}
  {{- /* It must not remove members after Helm has given up. */}}
  {{- $spec := dict "activeDeadlineSeconds" 240 }}
  {{- $_ := set $jobs (print $name "-retire") (dict "events" $events "args" $args "spec" $spec) }}
{{- end }}

{{- range $jobName, $job := $jobs }}
{{- $annotations := $job.annotations | default dict }}
{{- with $job.events }}
  {{- $_ := set $annotations "helm.sh/hook" . }}
  {{- $_ := set $annotations "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- end }}
{{- $endpoints := include "trilith.endpoints" (dict "root" $ "first" $job.first "end" ($job.end | default $members)) }}
---
apiVersion: batch/v1
kind: Job
{{ include "trilith.metadata" (dict "root" $ "name" $jobName "annotations" $annotations) }}
spec:
  {{- toYaml $job.spec | nindent 2 }}
  template:
    metadata:
      labels: {{ include "trilith.podLabels" $ }}
      annotations: {{ $.Values.podAnnotations | default dict | toJson }}
    spec:
      restartPolicy: {{ $job.restartPolicy | default "OnFailure" }}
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
              value: "{{ $endpoints | indent 16 | trim }}"
            - {name: ETCDCTL_COMMAND_TIMEOUT, value: {{ $job.timeout | default "60s" }}}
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
