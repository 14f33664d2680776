{{- /* What the refusals and the notes tell an operator to do. The tests paste these commands. */}}

{{- define "trilith.kubectl" }}kubectl -n {{ .Release.Namespace }}{{ end }}

{{- /*
Helm does not manage the update strategy, so these patches outlast upgrades and rollbacks. A value could not replace
them: server-side apply cannot remove the default `rollingUpdate`, which the strategy OnDelete forbids.
*/}}
{{- define "trilith.pauseRollouts" -}}
{{ include "trilith.kubectl" . }} patch statefulset {{ include "trilith.clusterName" . }} --patch '
  {{- dict "spec" (dict "updateStrategy" (dict "type" "OnDelete" "rollingUpdate" nil)) | toJson }}'
{{- end }}

{{- define "trilith.resumeRollouts" -}}
{{ include "trilith.kubectl" . }} patch statefulset {{ include "trilith.clusterName" . }} --patch '
  {{- dict "spec" (dict "updateStrategy" nil) | toJson }}'
{{- end }}

{{- /*
Takes `root` and `claims`. No template can tell whether their members were removed, or whether the cluster that serves
is the one that they belong to. So it prints no command.
*/}}
{{- define "trilith.advice.oldClaims" -}}
new members must start empty, but these claims exist: {{ join " " .claims }}.
They may have the only copy of the data. Wait until the cluster serves, and check your keys and `etcdctl member list`.
If the keys are there and the members of these claims are not, delete the claims, which discards their data for good,
and upgrade again. Otherwise keep them, and see "Change the number of members" in docs/helm.md.
{{- end }}

{{- /* Takes the `new` common name, and the list of those that are `allowed`. */}}
{{- define "trilith.advice.peerName" -}}
the running members would refuse peers with the common name {{ .new }}; set tls.peerCommonName={{ first .allowed }}.
To change the name, see "TLS and the password" in docs/helm.md.
{{- end }}

{{- /* Takes the present number of members. */}}
{{- define "trilith.advice.noQuorum" -}}
no pod is ready, and removing members needs a quorum. Keep all members and claims, and restore the quorum first.
The pods' events and logs say why they are not ready. If other values cure them, upgrade to those with members={{ . }}.
If most volumes are lost, see "A lost majority" in docs/helm.md.
Only if the cluster has never served: uninstall it, delete its claims, and install it with the lower number.
{{- end }}

{{- /* Takes `root` and `running`. */}}
{{- define "trilith.advice.memberDown" -}}
this upgrade would stop another member while these pods are not ready: {{ join " " .running.blockers }}.
{{- if .running.orphaned }}
Their StatefulSet is missing. Create it again first: upgrade with the chart and the values that the ready pods have.
Only the sizes and classes in `storage` may differ. If the pods may have been edited, that is refused too.
Then repair the pods that are down. If you cannot, delete all pods but keep their claims, and upgrade with the same
number of members. The cluster is down in between.
{{- else }}
Wait for them, or repair them. If they need the new values, or the upgrade cannot wait, pause rollouts, and repeat it:

    {{ include "trilith.pauseRollouts" .root }}

Do not give that upgrade --force-replace or --force, which end the pause. Its notes say how to go on.
{{- end }}
{{- end }}

{{- /* Takes `root` and `running`. A rollout waits for the first pod that it replaces, which may need the others. */}}
{{- define "trilith.advice.unreadyPods" -}}
{{- $kubectl := include "trilith.kubectl" .root -}}
Some pods were not ready before this upgrade, and the rollout may never reach them. These commands delete those that
are still not ready, so that they start with the new values. Their claims stay.
{{ range .running.down }}
    {{ $kubectl }} wait --for=condition=Ready --timeout=0 pod/{{ . }} ||
        {{ $kubectl }} delete pod {{ . }} --ignore-not-found
{{- end }}
{{- if and .running.readyPods .running.started }}

A pod exits if the cluster has removed its member. Each of these commands looks for that in the pod's log. Only then
does it delete the pod's claims, which discards their data for good. The pod then joins as a new member.
{{ range .running.started }}
    {{ $kubectl }} logs {{ . }} --tail=10 | grep 'permanently removed' &&
        {{ $kubectl }} delete pvc/data-{{ . }} pvc/log-{{ . }} pod/{{ . }} --ignore-not-found
{{- end }}
{{- end }}
{{- end }}
