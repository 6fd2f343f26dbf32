# docs/operators/kubernetes.md explains the installation. NAME is the name of the release.

image:
  # The image in your registry. deploy/release builds it.
  repository: tkcoord
  # "" is the appVersion of the chart.
  tag: ""
  # A digest, such as sha256:..., replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Such as [{name: my-registry}].
imagePullSecrets: []

# Replaces NAME in the names of all resources and nodes. It cannot be changed later.
fullnameOverride: ""

# The number of voters: 1, 3 or 5. Three tolerate one failure, and five tolerate two. Before you
# lower it, read "Scaling" in the guide.
replicas: 3

# The cluster name (--cluster). It is part of all certificates, and cannot be changed later.
cluster: prod

bootstrap:
  # Set this to today's date in UTC to create a new cluster. A job may bootstrap the cluster until
  # that day ends. Later the job only checks that the cluster exists, so the value can stay in Git:
  # lost volumes are never replaced by an empty cluster. A time in RFC 3339 works too.
  until: ""
  # Further flags of tkcoord init, such as --max-lease-ttl=2m.
  extraArgs: []

tls:
  # The secret that the nodes mount at /tls. It has gossip.key. Without cert-manager it also has
  # ca.pem, and node-POD.pem and node-POD-key.pem for each pod. "" is NAME-tls.
  secret: ""
  # The secret with tls.crt and tls.key of the role operator, which the jobs use. cert-manager
  # creates it if it is enabled. "" is NAME-operator-tls.
  operatorSecret: ""
  # Whether the nodes' pods mount the operator's certificate, for commands under kubectl exec.
  operatorInNodes: true
  certManager:
    # Whether cert-manager issues the certificates of the nodes and of the operator.
    enabled: false
    # The issuer. Its authority must sign for nobody but tkcoord, because certificates grant roles.
    issuerRef: {name: "", kind: Issuer, group: cert-manager.io}
    duration: 2160h
    # Keep this above 14 days, at which the alert TkcoordCertificateExpiring fires.
    renewBefore: 720h
    # Further names and addresses at which clients reach the nodes, such as that of a load balancer.
    dnsNames: []
    ipAddresses: []
    # A ConfigMap whose key ca.crt lists the trusted authorities. "" trusts only the issuer's.
    caBundle: ""
    # Whether each pod gets its key from cert-manager's CSI driver, so that no secret holds a node's
    # key and no pod can read another's.
    csiDriver: false

# A secret whose key callers.yaml lists bearer tokens (--callers), which clients can then present
# instead of certificates. "" accepts only certificates.
callersSecret: ""

# Whether the nodes serve the HTTP API and the console at the port 7705.
api: true
# Whether the nodes serve Envoy's rate limit service at the port 7704.
envoy: true

# The services for clients inside the Kubernetes cluster. NAME leads to the nodes that are ready, and
# NAME-all to all nodes.
service:
  annotations: {}

# A NetworkPolicy keeps everybody but the release's own pods from the ports for Raft and gossip.
networkPolicy:
  enabled: true
  # Who else may reach each of the other ports, as a list of NetworkPolicyPeers, such as
  # [{namespaceSelector: {matchLabels: {team: shop}}}, {ipBlock: {cidr: 192.0.2.0/24}}].
  # An empty list admits everybody.
  from:
    # Clients, edges and regions. These ports require a certificate or a token.
    grpc: []
    api: []
    envoy: []
    # Metrics and health checks. This port requires no certificate, so by default only pods reach it.
    http: [{namespaceSelector: {}}]

# For how many seconds a pod keeps serving after Kubernetes has begun to remove it from the services.
# Raise it if a load balancer needs longer to notice.
shutdownDelaySeconds: 5

# The service NAME-external, for regions and clients outside the Kubernetes cluster. Its address
# must be in the nodes' certificates.
externalService:
  enabled: false
  type: LoadBalancer
  # Any of grpc, api and envoy. Regions need grpc.
  ports: [grpc]
  annotations: {}
  # Further fields of the service's spec, such as loadBalancerSourceRanges.
  spec: {}

# Makes this cluster a region.
parent:
  # The gRPC addresses of the parent, such as [root.example.com:7700].
  addresses: []
  # A secret whose key ca.crt has the parent's authority, if that differs from the region's.
  caSecret: ""

# A job applies these policies after each install, upgrade and rollback.
policies:
  # The texts of policy files, by file name. A name ends with .yaml, .yml or .json.
  files: {}
  # A ConfigMap of yours with policy files, which are applied together with those above.
  existingConfigMap: ""
  # Whether to delete the policies that are in none of the files.
  prune: false
  # The names of the policies whose usage or key records a change may forget. A name that ends in *
  # covers all names with that prefix. Set the list for one upgrade, and then empty it.
  forgetUsage: []
  # In a region: confirms that the policies count only the requests of this region.
  local: false

# A CronJob saves snapshots of the cluster.
backup:
  enabled: false
  # In UTC.
  schedule: "17 * * * *"
  # The number of snapshots to keep. 0 keeps all.
  keep: 48
  # The volume for the snapshots, such as {persistentVolumeClaim: {claimName: tkcoord-backups}}.
  # The chart does not create it, so that it outlives the release.
  volume: {}

storage:
  # "Disk space" in docs/operators/operations.md says how much a node needs.
  size: 10Gi
  # "" is the default class of the Kubernetes cluster.
  class: ""

# These values apply to the nodes only. The cluster derives its maximum state size from the memory
# limit.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}
# Settings of tkcoord serve as environment variables, such as TKCOORD_FAIL: open
settings: {}
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podLabels: {}
podAnnotations: {}
# Each key replaces the chart's. By default, podAntiAffinity requires a machine for each node.
affinity: {}
# By default, the nodes prefer different zones. A constraint without a labelSelector gets that of
# the nodes.
topologySpreadConstraints: []

# These values apply to the jobs only. A backup needs as much memory as a node's state.
jobs:
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  podLabels: {}
  podAnnotations: {}

# These values apply to the nodes and the jobs.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# tkcoord does not use the Kubernetes API, so the pods mount no token.
serviceAccountName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# These values apply to all resources. Pods get the labels too.
commonLabels: {}
commonAnnotations: {}

monitoring:
  # Whether to create a PodMonitor for the Prometheus operator, and the two resources below.
  enabled: false
  # The alerts and the dashboard cover all clusters that a Prometheus scrapes, so enable them in
  # only one release. The dashboard needs Grafana's sidecar.
  alerts: true
  dashboard: true
  # The labels by which the Prometheus operator selects resources, such as release: prometheus
  labels: {}
