{{- /* Refuses values that contradict each other. Renders nothing. */}}
{{- $name := include "trilith.clusterName" . }}
{{- $tls := .Values.tls }}
{{- $restore := .Values.restore }}
{{- $members := int .Values.members }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,51}$" $name) }}
  {{- fail (printf "the name %s must begin with a letter, and have at most 52 letters, digits and hyphens" $name) }}
{{- end }}
{{- if not (kindIs "string" (fromYaml (print "name: " $name)).name) }}
  {{- fail (printf "YAML takes the name %s for a boolean or null; choose another" $name) }}
{{- end }}
{{- /* Helm would merge two aliases with one name. They find each other in `.Release`, which all charts share. */}}
{{- if kindIs "map" .Release }}
  {{- $key := print "trilith/" $name }}
  {{- $owner := get .Release $key | default .Template.BasePath }}
  {{- if ne $owner .Template.BasePath }}
    {{- fail (printf "two subcharts have the name %s; give the new one a name of its own with nameOverride" $name) }}
  {{- end }}
  {{- $_ := set .Release $key $owner }}
{{- end }}
{{- if hasKey (include "trilith.podLabels" . | fromJson) "app" }}
  {{- fail "the label app selects the members; remove it from commonLabels and podLabels" }}
{{- end }}
{{- if and (not $tls.enabled) (or $tls.serverSecret $tls.peerSecret $tls.certManager.issuerRef) }}
  {{- fail "certificates are configured, but TLS is off; set tls.enabled" }}
{{- end }}
{{- if and .Values.auth.rootPassword .Values.auth.existingSecret }}
  {{- fail "set either auth.rootPassword or auth.existingSecret" }}
{{- end }}
{{- /* Like etcd's, that etcdctl reports success for a subcommand that it lacks. */}}
{{- if hasPrefix "0.1." .Values.image.tag }}
  {{- fail "the chart's jobs need an image of release 0.2.0 or later; change image.tag" }}
{{- end }}
{{- if or (and $restore.url $restore.snapshot) (and $restore.toRevision $restore.toTime) }}
  {{- fail "set only one of restore.url and restore.snapshot, and only one of restore.toRevision and restore.toTime" }}
{{- end }}
{{- if and (not $restore.url) (or $restore.toRevision $restore.toTime $restore.chain) }}
  {{- fail "restore.toRevision, restore.toTime and restore.chain need restore.url" }}
{{- end }}
{{- if gt (int .Values.disruptionBudget.maxUnavailable) (div $members 2 | max 1) }}
  {{- fail "disruptionBudget.maxUnavailable would allow the loss of the quorum; lower it" }}
{{- end }}
