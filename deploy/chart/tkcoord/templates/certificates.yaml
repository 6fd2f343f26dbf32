{{- define "tkcoord.certificateSpec" -}}
{{- $_ := required "tls.certManager.issuerRef.name must name an issuer" .issuerRef.name -}}
issuerRef: {{- toYaml .issuerRef | nindent 2 }}
duration: {{ .duration }}
renewBefore: {{ .renewBefore }}
privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}

{{- $manager := .Values.tls.certManager }}
{{- if $manager.enabled }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "tkcoord.metadata" (dict "root" . "suffix" "operator") | nindent 2 }}
spec:
  secretName: {{ include "tkcoord.operatorSecret" . }}
  commonName: {{ include "tkcoord.name" . }}-chart
  uris: ["tkcoord://{{ .Values.cluster }}/operator"]
  usages: [digital signature, client auth]
  {{- include "tkcoord.certificateSpec" $manager | nindent 2 }}
{{- range until (ternary 0 (int .Values.replicas) $manager.csiDriver) }}
{{- $pod := printf "%s-%d" (include "tkcoord.name" $) . }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "tkcoord.metadata" (dict "root" $ "suffix" (toString .)) | nindent 2 }}
spec:
  secretName: {{ $pod }}-tls
  commonName: {{ $pod }}
  dnsNames:
    - {{ $pod }}.{{ $.Values.cluster }}.tkcoord
    - {{ $pod }}.{{ include "tkcoord.domain" $ }}
    {{- include "tkcoord.serviceNames" $ | fromJsonArray | toYaml | nindent 4 }}
  ipAddresses: {{ prepend $manager.ipAddresses "127.0.0.1" | toJson }}
  usages: [digital signature, server auth, client auth]
  {{- include "tkcoord.certificateSpec" $manager | nindent 2 }}
{{- end }}
{{- end }}
