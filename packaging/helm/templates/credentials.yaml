{{- $name := include "trilith.clusterName" . }}
{{- with .Values.auth.rootPassword }}
apiVersion: v1
kind: Secret
{{ include "trilith.metadata" (dict "root" $ "name" (print $name "-root")) }}
data:
  {{ quote $.Values.auth.secretKey }}: {{ b64enc . | quote }}
{{- end }}

{{- with $issuer := .Values.tls.certManager.issuerRef }}
{{- $domain := print $.Release.Namespace ".svc" }}
{{- range list "server" "peer" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "trilith.metadata" (dict "root" $ "name" (print $name "-" .)) }}
spec:
  secretName: {{ include (print "trilith." . "Secret") $ | quote }}
  issuerRef: {{ toJson $issuer }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  {{- if eq . "peer" }}
  commonName: {{ include "trilith.peerCommonName" $ | quote }}
  {{- end }}
  dnsNames:
    - "*.{{ $name }}.{{ $domain }}"
    {{- if eq . "server" }}
    - "*.{{ $name }}.{{ $domain }}.{{ $.Values.clusterDomain }}"
    - {{ $name }}-client
    - {{ $name }}-client.{{ $.Release.Namespace }}
    - {{ $name }}-client.{{ $domain }}
    - {{ $name }}-client.{{ $domain }}.{{ $.Values.clusterDomain }}
    - localhost
    {{- end }}
{{- end }}
{{- end }}
