# Draining machines evicts one node at a time, and the next one only when that node is
# ready again, so that a majority keeps running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "tkcoord.metadata" (dict "root" .) | nindent 2 }}
spec:
  maxUnavailable: 1
  # A pod that is not ready, such as one of a drained region, must not block the drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "tkcoord.selector" . | nindent 6 }}
