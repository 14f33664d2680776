{{- /* Refuses an upgrade that would harm the running cluster. Renders nothing. */}}
{{- $name := include "trilith.clusterName" . }}
{{- $members := int .Values.members }}
{{- $restores := or .Values.restore.url .Values.restore.snapshot }}
{{- $running := include "trilith.running" . | fromJson }}

{{- $isOfOtherChart := and $running.chart (ne $running.chart (sha256sum .Template.BasePath)) }}
{{- if and .Release.IsUpgrade (or (not $running) $isOfOtherChart) }}
  {{- $former := include "trilith.formerName" . }}
  {{- if and $former (ne $former $name) }}
    {{- fail (printf "the new name %s would replace the cluster %s by another one; keep the old name" $name $former) }}
  {{- end }}
{{- end }}

{{- if $running }}
  {{- $before := int $running.members }}
  {{- $command := (include "trilith.memberContainer" $running.template | fromJson).command }}
  {{- $restoredBefore := false }}
  {{- range $running.template.spec.initContainers }}
    {{- $restoredBefore = or $restoredBefore (eq .name "restore") }}
  {{- end }}

  {{- if ne .Values.tls.enabled (has "--peer-client-cert-auth" $command) }}
    {{- fail "tls.enabled cannot change, because the cluster stores its peer URLs; restore into a new release" }}
  {{- end }}
  {{- /* cert-manager would give all pods the new certificate at once, before any of them has the new flag. */}}
  {{- if .Values.tls.certManager.issuerRef }}
    {{- $peerName := include "trilith.peerCommonName" . }}
    {{- range $running.peerNames }}
      {{- if not (has $peerName .) }}
        {{- fail (include "trilith.advice.peerName" (dict "new" $peerName "allowed" .)) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if and $restores (not $restoredBefore) }}
    {{- fail "a running cluster is never overwritten; restore into a new release" }}
  {{- end }}
  {{- if and $restores (gt $members $before) }}
    {{- fail "new members would restore instead of joining; clear restore.url and restore.snapshot" }}
  {{- end }}

  {{- with include "trilith.claims" (dict "root" . "first" $before "end" $members) | fromJsonArray }}
    {{- fail (include "trilith.advice.oldClaims" (dict "root" $ "claims" .)) }}
  {{- end }}

  {{- /* The pods that would stop may have the only copy, and a sole member without data founds an empty cluster. */}}
  {{- if and (lt $members $before) (not $running.readyPods) }}
    {{- fail (include "trilith.advice.noQuorum" $before) }}
  {{- end }}

  {{- /* Up to Kubernetes 1.36, a rollout goes from the last pod to the first, and ignores those still ahead. */}}
  {{- $context := dict "root" . "running" $running }}
  {{- if and $running.blockers (not $running.paused) (not (include "trilith.keepsPods" $context)) }}
    {{- fail (include "trilith.advice.memberDown" $context) }}
  {{- end }}
{{- end }}
