{{- /* Refuses an upgrade that would harm the running cluster. Renders nothing. */}}
{{- $name := include "trilith.name" . }}
{{- $members := int .Values.members }}
{{- $restores := or .Values.restore.url .Values.restore.snapshot }}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}

{{- if and .Release.IsUpgrade (not $statefulSet) }}
  {{- with include "trilith.formerName" . }}
    {{- fail (printf "a new name would replace the cluster by an empty one; set fullnameOverride to %s" .) }}
  {{- end }}
{{- end }}

{{- with $statefulSet }}
  {{- $pod := .spec.template.spec }}
  {{- $running := include "trilith.running" $ | fromJson }}
  {{- $before := int $running.members }}

  {{- if ne $.Values.tls.enabled (has "--peer-client-cert-auth" (first $pod.containers).command) }}
    {{- fail "tls.enabled cannot change, because the cluster stores its peer URLs; restore into a new release" }}
  {{- end }}
  {{- if and $restores (not $pod.initContainers) }}
    {{- fail "a running cluster is never overwritten; restore into a new release" }}
  {{- end }}
  {{- if and $restores (gt $members $before) }}
    {{- fail "new members would restore instead of joining; clear restore.url and restore.snapshot" }}
  {{- end }}

  {{- /* Without a quorum, such claims may have the data of members that were never removed, and that it needs. */}}
  {{- if $running.serves }}
    {{- with include "trilith.claims" (dict "root" $ "first" $before "end" $members) | fromJsonArray }}
      {{- fail (include "trilith.advice.oldClaims" (dict "root" $ "claims" .)) }}
    {{- end }}
  {{- end }}

  {{- if not $running.paused }}
    {{- /* The job that removes members would wait for a quorum, and keep the new values from restoring it. */}}
    {{- if and (lt $members $before) (not $running.serves) }}
      {{- fail (include "trilith.advice.noQuorum" (dict "root" $ "members" $before)) }}
    {{- end }}

    {{- /* Up to Kubernetes 1.36, a rollout goes from the last pod to the first, and ignores those still ahead. */}}
    {{- $checksum := get (.metadata.annotations | default dict) "trilith/pod-checksum" }}
    {{- if and $running.blockers (ne $checksum (include "trilith.podChecksum" $)) }}
      {{- fail (include "trilith.advice.memberDown" (dict "root" $ "pods" $running.blockers)) }}
    {{- end }}
  {{- end }}
{{- end }}
