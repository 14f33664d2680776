{{- $name := include "trilith.clusterName" . }}
{{- /* It tells the next upgrade which of a parent's subcharts has installed this StatefulSet. */}}
{{- $annotations := dict "trilith/chart" (sha256sum .Template.BasePath) }}
{{- /* It tells the next upgrade whether it restarts the members. It follows the template into pods and revisions. */}}
{{- $checksum := dict "trilith/pod-checksum" (include "trilith.podChecksum" .) }}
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
  template:
    metadata:
      labels:
        app: {{ $name }}
        {{- with include "trilith.podLabels" . | fromJson }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations: {{ merge $checksum (.Values.podAnnotations | default dict) | toJson }}
    {{- include "trilith.memberSpec" . | nindent 4 }}
