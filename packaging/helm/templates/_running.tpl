{{- /* Facts about the running cluster. `helm template` cannot look them up, and sees no cluster. */}}

{{- /*
The cluster before this upgrade, as JSON. It is empty without a StatefulSet.

  members    their number
  down       the pods that this upgrade keeps, and that are not ready
  blockers   those of them that have a lower number than a ready pod
  serves     whether any pod is ready, which needs a quorum
  paused     whether an operator has stopped rollouts, with the strategy OnDelete
*/}}
{{- define "trilith.running" }}
  {{- $name := include "trilith.name" . }}
  {{- $running := dict }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
    {{- $members := 0 }}
    {{- range (first .spec.template.spec.containers).command }}
      {{- if hasPrefix "--initial-cluster=" . }}{{ $members = splitList "," . | len }}{{ end }}
    {{- end }}

    {{- $down := list }}
    {{- $blockers := list }}
    {{- $serves := false }}
    {{- range $n := until $members }}
      {{- $pod := print $name "-" $n }}
      {{- if include "trilith.isReady" (lookup "v1" "Pod" $.Release.Namespace $pod) }}
        {{- $blockers = $down }}
        {{- $serves = true }}
      {{- else if lt $n (int $.Values.members) }}
        {{- $down = append $down $pod }}
      {{- end }}
    {{- end }}

    {{- $paused := eq .spec.updateStrategy.type "OnDelete" }}
    {{- $running = dict "members" $members "down" $down "blockers" $blockers "serves" $serves "paused" $paused }}
  {{- end }}
  {{- toJson $running }}
{{- end }}

{{- /* Takes a pod, which may be missing. One that is being deleted can still report that it is ready. */}}
{{- define "trilith.isReady" }}
  {{- if and . (not .metadata.deletionTimestamp) }}
    {{- range .status.conditions }}
      {{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* The existing claims of the pods with the numbers from `first` to below `end`, as a JSON list. Takes `root`. */}}
{{- define "trilith.claims" }}
  {{- $claims := list }}
  {{- range $n := untilStep (int .first) (int .end) 1 }}
    {{- range list "data" "log" }}
      {{- $claim := printf "%s-%s-%d" . (include "trilith.name" $.root) $n }}
      {{- if lookup "v1" "PersistentVolumeClaim" $.root.Release.Namespace $claim }}
        {{- $claims = append $claims $claim }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- toJson $claims }}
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
