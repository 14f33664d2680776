{{- /* Facts about the running cluster. `helm template` cannot look them up, and sees no cluster. */}}

{{- /*
The cluster before this upgrade, as JSON. It is empty if neither a StatefulSet nor pods exist.

  members    their number
  template   the pod template of the StatefulSet, or else the last pod, which a rollout updates first
  down       the pods that this upgrade keeps, and that are not ready
  started    those of them whose container has started, and so has a log
  blockers   those of them that have a lower number than a ready pod
  readyPods  the `metadata` of the pods that are ready, each in a dict. Any of them proves a quorum
  paused     whether an operator has stopped rollouts, with the strategy OnDelete
  peerNames  for each ready pod that restricts its peers' common names, the list of those that it allows
  chart      the StatefulSet's annotation `trilith/chart`
  orphaned   whether the pods have no StatefulSet, as after `kubectl delete --cascade=orphan`
*/}}
{{- define "trilith.running" }}
  {{- $name := include "trilith.clusterName" . }}
  {{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- /* A parent chart may have a StatefulSet of its own with this name. */}}
  {{- if and $statefulSet (not (include "trilith.isMember" $statefulSet.spec.template)) }}
    {{- $statefulSet = dict }}
  {{- end }}

  {{- $templates := list }}
  {{- if $statefulSet }}
    {{- $templates = list $statefulSet.spec.template }}
  {{- else if .Release.IsUpgrade }}
    {{- range $n := until (include "trilith.membersMax" . | int) }}
      {{- $pod := lookup "v1" "Pod" $.Release.Namespace (print $name "-" $n) }}
      {{- if and $pod (not $pod.metadata.deletionTimestamp) (include "trilith.isMember" $pod) }}
        {{- $templates = append $templates $pod }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- $running := dict }}
  {{- with $template := last $templates }}
    {{- $members := 0 }}
    {{- range (include "trilith.memberContainer" . | fromJson).command }}
      {{- if hasPrefix "--initial-cluster=" . }}{{ $members = splitList "," . | len }}{{ end }}
    {{- end }}
    {{- /* `kubectl rollout undo` brings an earlier template back, but keeps the pods and their members. */}}
    {{- $members = max $members (dig "spec" "replicas" 0 $statefulSet) | int }}
    {{- $running = dict "members" $members "template" $template "orphaned" (not $statefulSet) }}
    {{- $_ := set $running "paused" (and $statefulSet (eq $statefulSet.spec.updateStrategy.type "OnDelete")) }}
    {{- $_ := set $running "chart" (dig "metadata" "annotations" "trilith/chart" "" $statefulSet) }}

    {{- $readyPods := list }}
    {{- $peerNames := list }}
    {{- $down := list }}
    {{- $started := list }}
    {{- range $n := until $members }}
      {{- $podName := print $name "-" $n }}
      {{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
      {{- if include "trilith.isReady" $pod }}
        {{- $_ := set $running "blockers" $down }}
        {{- $readyPods = pick $pod "metadata" | append $readyPods }}
        {{- with include "trilith.allowedPeerNames" $pod }}
          {{- $peerNames = splitList "," . | append $peerNames }}
        {{- end }}
      {{- else if lt $n (int $.Values.members) }}
        {{- $down = append $down $podName }}
        {{- if eq (dig "status" "phase" "" $pod) "Running" }}{{ $started = append $started $podName }}{{ end }}
      {{- end }}
    {{- end }}
    {{- $_ := set $running "readyPods" $readyPods }}
    {{- $_ := set $running "peerNames" $peerNames }}
    {{- $_ := set $running "down" $down }}
    {{- $_ := set $running "started" $started }}
  {{- end }}
  {{- toJson $running }}
{{- end }}

{{- /* The member's container in a pod or a pod template, as JSON. A webhook may have put others before it. */}}
{{- define "trilith.memberContainer" }}
  {{- $container := dict }}
  {{- range .spec.containers }}
    {{- if eq .name "etcd" }}{{ $container = . }}{{ end }}
  {{- end }}
  {{- toJson $container }}
{{- end }}

{{- /* Whether a pod or a pod template is one of this chart. */}}
{{- define "trilith.isMember" }}
  {{- if include "trilith.memberContainer" . | contains "--trilith-join=" }}true{{ end }}
{{- end }}

{{- /*
Whether this upgrade is known to leave the ready pods as they are. Takes `root` and `running`.

The checksum shows that the chart renders what it did before. Comparing fields could not show more, since Kubernetes,
post-renderers and webhooks change them each time. But Helm may undo any edit by others, depending on flags that no
template sees. An edit keeps the checksum, so two of the StatefulSet's revisions then share one.
*/}}
{{- define "trilith.keepsPods" }}
  {{- $wanted := include "trilith.podChecksum" .root }}
  {{- $keeps := true }}

  {{- /* Repeated restarts displace the revisions that show other edits. */}}
  {{- range ternary .running.readyPods (list .running.template) .running.orphaned }}
    {{- $annotations := .metadata.annotations | default dict }}
    {{- $wasRestarted := hasKey $annotations "kubectl.kubernetes.io/restartedAt" }}
    {{- if or $wasRestarted (ne (get $annotations "trilith/pod-checksum") $wanted) }}{{ $keeps = false }}{{ end }}
  {{- end }}

  {{- if $keeps }}
    {{- $checksums := list }}
    {{- /* Revisions outlive `--cascade=orphan`, and no two have the same template. */}}
    {{- range (lookup "apps/v1" "ControllerRevision" .root.Release.Namespace "").items }}
      {{- if eq (dig "metadata" "labels" "app" "" .) (include "trilith.clusterName" $.root) }}
        {{- $checksum := dig "data" "spec" "template" "metadata" "annotations" "trilith/pod-checksum" "" . }}
        {{- $checksums = append $checksums $checksum }}
      {{- end }}
    {{- end }}

    {{- /* Revisions of earlier charts may hide an addition. Helm keeps that, but a new StatefulSet lacks it. */}}
    {{- $mayLoseAddition := and .running.orphaned (has "" $checksums) }}
    {{- $known := compact $checksums }}
    {{- if and (has $wanted $known) (eq (len (uniq $known)) (len $known)) (not $mayLoseAddition) }}true{{ end }}
  {{- end }}
{{- end }}

{{- /* The value of --peer-cert-allowed-cn in a pod. Of several, the last counts. */}}
{{- define "trilith.allowedPeerNames" }}
  {{- $names := "" }}
  {{- range (include "trilith.memberContainer" . | fromJson).command }}
    {{- if hasPrefix "--peer-cert-allowed-cn=" . }}{{ $names = trimPrefix "--peer-cert-allowed-cn=" . }}{{ end }}
  {{- end }}
  {{- $names }}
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
      {{- $claim := printf "%s-%s-%d" . (include "trilith.clusterName" $.root) $n }}
      {{- if lookup "v1" "PersistentVolumeClaim" $.root.Release.Namespace $claim }}
        {{- $claims = append $claims $claim }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- toJson $claims }}
{{- end }}

{{- /*
The name of the StatefulSet that this chart has in the release, if that is known. A parent may use the chart under
several aliases, so a subchart knows only a StatefulSet that has its path's hash in an annotation.
*/}}
{{- define "trilith.formerName" }}
  {{- $isSubchart := contains "/charts/" .Template.BasePath }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $annotations := .metadata.annotations | default dict }}
    {{- $inRelease := eq (get $annotations "meta.helm.sh/release-name") $.Release.Name }}
    {{- $isOwn := or (not $isSubchart) (eq (get $annotations "trilith/chart") (sha256sum $.Template.BasePath)) }}
    {{- if and $inRelease $isOwn (include "trilith.isMember" .spec.template) }}{{ .metadata.name }}{{ end }}
  {{- end }}
{{- end }}
