{{- $name := include "trilith.clusterName" . }}
{{- /* With --reuse-values, a release of an earlier chart lacks even the default. */}}
{{- $service := .Values.service | default dict }}
apiVersion: v1
kind: Service
{{ include "trilith.metadata" (dict "root" $ "name" $name) }}
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: v1
kind: Service
{{- $own := pick $service "labels" "annotations" }}
{{ include "trilith.metadata" (merge (dict "root" $ "name" (print $name "-client")) $own) }}
spec:
  {{- with $service.type }}
  type: {{ . }}
  {{- end }}
  selector: {app: {{ $name }}}
  ports:
    - {name: client, port: 2379}
