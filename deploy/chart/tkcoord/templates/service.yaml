# Gives each pod a name of its own. Nodes find each other, and clients find nodes,
# before these are ready: the nodes become ready only after the bootstrap.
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
