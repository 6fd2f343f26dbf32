# Draining machines evicts a ready node only while all nodes are ready, so that a majority keeps
# running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "tkcoord.metadata" (dict "root" .) | nindent 2 }}
spec:
  maxUnavailable: 1
  # A pod that is not ready, such as one that is cut off, must not block the drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "tkcoord.selector" . | nindent 6 }}
