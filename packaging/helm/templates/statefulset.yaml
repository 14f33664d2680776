{{- $name := include "trilith.name" . }}
{{- /* They tell the next upgrade whether it renames the cluster, and whether it restarts the members. */}}
{{- $annotations := dict "trilith/chart" .Chart.Name "trilith/pod-checksum" (include "trilith.podChecksum" .) }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "trilith.metadata" (dict "root" $ "name" $name "annotations" $annotations) }}
spec:
  serviceName: {{ $name }}
  # Must match --initial-cluster. Changing it does not add or remove members.
  replicas: {{ .Values.members }}
  # The first member is not ready until the others run.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: {{ $name }}}}
  volumeClaimTemplates:
    {{- range $purpose, $volume := .Values.storage }}
    {{- if or (eq $purpose "data") $volume.enabled }}
    - metadata: {name: {{ $purpose }}}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $volume.size }}}}
        {{- with $volume.className }}
        storageClassName: {{ quote . }}
        {{- end }}
    {{- end }}
    {{- end }}
  template: {{- include "trilith.memberPod" . | nindent 4 }}
