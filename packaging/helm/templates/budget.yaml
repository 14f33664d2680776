{{- $name := include "trilith.clusterName" . }}
{{- if .Values.disruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "trilith.metadata" (dict "root" $ "name" $name) }}
spec:
  maxUnavailable: {{ .Values.disruptionBudget.maxUnavailable }}
  selector: {matchLabels: {app: {{ $name }}}}
{{- end }}
