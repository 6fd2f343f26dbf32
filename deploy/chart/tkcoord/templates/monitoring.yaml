{{- if .Values.monitoring.enabled }}
{{- $metadata := include "tkcoord.metadata" (dict "root" . "labels" .Values.monitoring.labels) -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- $metadata | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "tkcoord.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      # A pod's address changes at each restart, and its name does not.
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- $metadata | nindent 2 }}
spec:
  {{- .Files.Get "watch/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
# Grafana's sidecar finds the dashboard by the label.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "tkcoord.metadata" (dict "root" . "suffix" "dashboard" "labels" (dict "grafana_dashboard" "1")) | nindent 2 }}
data:
  tkcoord.json: |
    {{- .Files.Get "watch/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
