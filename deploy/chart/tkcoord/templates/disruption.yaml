# Draining machines evicts one node at a time, and the next one only when that node is
# ready again, so that a majority keeps running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "tkcoord.selector" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tkcoord.selector" . | nindent 6 }}
