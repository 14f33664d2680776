{{- /* What the refusals and the notes tell an operator to do. The tests paste these commands. */}}

{{- define "trilith.kubectl" }}kubectl -n {{ .Release.Namespace }}{{ end }}

{{- /*
Helm does not manage the update strategy, so these patches outlast upgrades and rollbacks. A value could not replace
them: server-side apply cannot remove the default `rollingUpdate`, which the strategy OnDelete forbids.
*/}}
{{- define "trilith.pauseRollouts" -}}
{{ include "trilith.kubectl" . }} patch statefulset {{ include "trilith.name" . }} --patch '
  {{- dict "spec" (dict "updateStrategy" (dict "type" "OnDelete" "rollingUpdate" nil)) | toJson }}'
{{- end }}

{{- define "trilith.resumeRollouts" -}}
{{ include "trilith.kubectl" . }} patch statefulset {{ include "trilith.name" . }} --patch '
  {{- dict "spec" (dict "updateStrategy" nil) | toJson }}'
{{- end }}

{{- /* Takes `root` and `claims`. */}}
{{- define "trilith.advice.oldClaims" -}}
the claim {{ first .claims }} has the data of a removed member. Delete all such claims, and upgrade again:

    {{ include "trilith.kubectl" .root }} delete pvc {{ join " " .claims }}
{{- end }}

{{- /* Takes `root` and the present number of `members`. */}}
{{- define "trilith.advice.noQuorum" -}}
no pod is ready, and removing members needs a quorum. Upgrade with members={{ .members }} until the cluster serves.
If you have lost the majority for good, pause rollouts, and upgrade again with --no-hooks:

    {{ include "trilith.pauseRollouts" .root }}
{{- end }}

{{- /* Takes `root` and `pods`. */}}
{{- define "trilith.advice.memberDown" -}}
this upgrade would stop another member while these pods are not ready: {{ join " " .pods }}.
Wait for them, or repair them. If they need the new values to start, pause rollouts, and upgrade again:

    {{ include "trilith.pauseRollouts" .root }}

The notes of that upgrade say how to go on.
{{- end }}

{{- /* Takes `root` and `running`. A rollout waits for the first pod that it replaces, which may need the others. */}}
{{- define "trilith.advice.unreadyPods" -}}
{{- $kubectl := include "trilith.kubectl" .root -}}
Some pods were not ready before this upgrade, and the rollout may never reach them. Delete those that are still not
ready, so that they start with the new values. They keep their data.

    {{ $kubectl }} delete pod {{ join " " .running.down }} --ignore-not-found
{{- if .running.serves }}

A pod cannot start with the data of a removed member. Each of these commands deletes such data, if the log confirms it:
{{ range .running.down }}
    {{ $kubectl }} logs {{ . }} --tail=10 | grep 'permanently removed' &&
        {{ $kubectl }} delete pvc/data-{{ . }} pvc/log-{{ . }} pod/{{ . }} --ignore-not-found
{{- end }}
{{- end }}
{{- end }}

{{- /* Takes `root` and `claims`. No template can tell whether their members have been removed. */}}
{{- define "trilith.advice.surplusClaims" -}}
An earlier release had more members, and has left these claims: {{ join " " .claims }}.
If no pod becomes ready, or `etcdctl member list` shows their members, then the cluster needs them. In that case,
uninstall this release, and install it again with the earlier number of members.
{{- end }}
