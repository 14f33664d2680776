{{- $name := include "trilith.clusterName" . }}
{{- with .Values.monitoring }}
{{- if .podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "trilith.metadata" (dict "root" $ "name" $name "labels" .labels) }}
spec:
  selector: {matchLabels: {app: {{ $name }}}}
  podMetricsEndpoints: [{port: metrics}]
{{- end }}
{{- if .alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "trilith.metadata" (dict "root" $ "name" $name "labels" .labels) }}
spec: {{- $.Files.Get "monitoring/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .dashboard }}
---
apiVersion: v1
kind: ConfigMap
{{- $labels := merge (dict) .labels (dict "grafana_dashboard" "1") }}
{{ include "trilith.metadata" (dict "root" $ "name" (print $name "-dashboard") "labels" $labels) }}
data:
  trilith.json: {{ $.Files.Get "monitoring/dashboard.json" | toJson }}
{{- end }}
{{- end }}
