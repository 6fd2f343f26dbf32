# The image, from a registry of yours: deploy/release makes it.
image: tkcoord
# Its tag, which must be given.
tag: ""

# Voters: an odd number. Three survive the loss of one, five that of two.
replicas: 3

# --cluster of all nodes. It is part of their certificates.
cluster: prod

# The secret with ca.pem, gossip.key, and for each pod node-POD.pem and node-POD-key.pem.
tlsSecret: tkcoord-tls

# Whether an install founds the cluster. An upgrade never does. Say --set bootstrap=true at the
# first install, and do not keep it in a file: a tool that installs again after all disks were
# lost would found a second cluster, which grants everything again.
bootstrap: false

# More settings of the nodes, such as TKCOORD_FAIL: open
settings: {}

storage:
  size: 10Gi
  # "" is the default class of the Kubernetes cluster.
  class: ""

resources:
  requests: {cpu: 500m, memory: 512Mi}

# Has the nodes watched: needs the Prometheus operator, and Grafana with its sidecar
# for dashboards.
watch:
  enabled: false
  # Labels by which the operator chooses what it takes, such as release: prometheus
  labels: {}
