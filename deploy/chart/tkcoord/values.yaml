# The container image in your registry. deploy/release builds it.
image: tkcoord
# The image tag. It is required.
tag: ""

# The number of voters, which must be odd. Three tolerate one failure, and five tolerate two.
replicas: 3

# The cluster name (--cluster). It is part of the nodes' certificates.
cluster: prod

# The secret with ca.pem, gossip.key, and for each pod node-POD.pem and node-POD-key.pem.
tlsSecret: tkcoord-tls

# Whether an install bootstraps the cluster. An upgrade never does. Pass --set bootstrap=true to
# the first install, and do not store it in a file: a tool that reinstalls after all disks were
# lost would bootstrap a second cluster, which would grant every budget again.
bootstrap: false

# Whether the nodes serve the HTTP API at the port 7705, with the same TLS and roles as gRPC.
api: false

# Further environment variables for the nodes, such as TKCOORD_FAIL: open
settings: {}

storage:
  # "Disk space" in docs/guides/operations.md says how much a node can take.
  size: 10Gi
  # "" is the default class of the Kubernetes cluster.
  class: ""

resources:
  requests: {cpu: 500m, memory: 512Mi}

# Monitoring of the nodes. It needs the Prometheus operator, and Grafana with its dashboard
# sidecar.
watch:
  enabled: false
  # The labels by which the Prometheus operator selects resources, such as release: prometheus
  labels: {}
