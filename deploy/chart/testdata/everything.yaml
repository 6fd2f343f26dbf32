# Values that turn on every option that a running cluster can have at once.
image: {repository: registry.example.com/tkcoord, tag: "1.0", pullPolicy: Always}
imagePullSecrets: [{name: registry}]
fullnameOverride: limits
replicas: 5
cluster: eu
bootstrap: {until: 2020-01-01, extraArgs: [--max-lease-ttl=2m]}
tls:
  secret: gossip
  operatorSecret: operator
  certManager:
    enabled: true
    issuerRef: {name: authority}
    dnsNames: [eu.example.com]
    ipAddresses: [192.0.2.7]
    caBundle: authorities
service: {annotations: {example.com/service: internal}}
externalService:
  enabled: true
  ports: [grpc, api, envoy]
  annotations: {example.com/service: external}
  spec: {loadBalancerSourceRanges: [192.0.2.0/24]}
networkPolicy:
  from:
    grpc: [{namespaceSelector: {matchLabels: {team: shop}}}, {ipBlock: {cidr: 198.51.100.0/24}}]
    http: [{namespaceSelector: {matchLabels: {team: monitoring}}}]
shutdownDelaySeconds: 20
parent: {addresses: [root.example.com:7700], caSecret: root-ca}
policies:
  files:
    api.yaml: |
      version: 2
      policies:
        api: {limit: 1000000, period: 1m}
  existingConfigMap: team-policies
  prune: true
  forgetUsage: [api, "a,b"]
  local: true
backup: {enabled: true, volume: {persistentVolumeClaim: {claimName: backups}}}
storage: {size: 20Gi, class: fast}
settings: {TKCOORD_FAIL: open}
extraArgs: [--log-format=json]
extraEnv: [{name: GOMEMLIMIT, value: 400MiB}]
extraVolumes: [{name: extra, secret: {secretName: extra}}]
extraVolumeMounts: [{name: extra, mountPath: /extra}]
podLabels: {example.com/pod: node}
podAnnotations: {example.com/note: node}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: example.com/disk, operator: Exists}]}]
topologySpreadConstraints:
  - {maxSkew: 2, topologyKey: example.com/rack, whenUnsatisfiable: ScheduleAnyway}
jobs:
  podLabels: {example.com/pod: job}
  podAnnotations: {example.com/note: job}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: example.com/dedicated, operator: Exists}]
priorityClassName: important
serviceAccountName: limits
commonLabels: {example.com/team: platform}
commonAnnotations: {example.com/owner: platform}
monitoring: {enabled: true, labels: {release: prometheus}}
