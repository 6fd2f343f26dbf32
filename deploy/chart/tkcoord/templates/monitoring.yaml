{{- if .Values.watch.enabled }}
# These resources make the Prometheus operator scrape the nodes and load the alerts.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "tkcoord.selector" . | fromYaml) .Values.watch.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "tkcoord.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - {port: http, path: /metrics, interval: 15s}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "tkcoord.selector" . | fromYaml) .Values.watch.labels | toYaml | nindent 4 }}
spec:
  {{- .Files.Get "watch/alerts.yaml" | nindent 2 }}
---
# Grafana's sidecar finds the dashboard by the label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels:
    {{- include "tkcoord.selector" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  tkcoord.json: |
    {{- .Files.Get "watch/dashboard.json" | nindent 4 }}
{{- end }}
