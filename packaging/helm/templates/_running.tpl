{{- /* Facts about the running cluster. `helm template` cannot look them up, and sees no cluster. */}}

{{- /* The number of members before this upgrade; empty if Helm cannot see a StatefulSet. */}}
{{- define "trilith.currentMembers" }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "trilith.name" .) }}
    {{- range (first .spec.template.spec.containers).command }}
      {{- if hasPrefix "--initial-cluster=" . }}{{ splitList "," . | len }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The name of the StatefulSet that this chart has in the release. A parent may use it under several aliases. */}}
{{- define "trilith.formerName" }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $annotations := .metadata.annotations | default dict }}
    {{- $inRelease := eq (get $annotations "meta.helm.sh/release-name") $.Release.Name }}
    {{- $isTrilith := (first .spec.template.spec.containers).command | toJson | contains "--trilith-join=" }}
    {{- /* Earlier charts wrote no such annotation. */}}
    {{- $alias := get $annotations "trilith/chart" | default $.Chart.Name }}
    {{- if and $inRelease $isTrilith (eq $alias $.Chart.Name) }}{{ .metadata.name }}{{ end }}
  {{- end }}
{{- end }}
