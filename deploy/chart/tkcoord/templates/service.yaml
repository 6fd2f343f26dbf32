# This service gives each pod a DNS name. It also publishes pods that are not ready,
# because the nodes must be reachable for the bootstrap, and become ready only after it.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "tkcoord.selector" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tkcoord.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7700}
    - {name: raft, port: 7701}
    - {name: gossip, port: 7702}
    - {name: gossip-udp, port: 7702, protocol: UDP}
    - {name: http, port: 7703}
    {{- if .Values.api }}
    - {name: api, port: 7705}
    {{- end }}
