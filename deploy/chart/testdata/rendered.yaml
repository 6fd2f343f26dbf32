---
# Source: tkcoord/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tkcoord
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: tkcoord
      app.kubernetes.io/name: tkcoord
  # Egress is not restricted, because only you know the addresses of a parent or a collector.
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/component: node
              app.kubernetes.io/instance: tkcoord
              app.kubernetes.io/name: tkcoord
      ports: [{port: 7701}, {port: 7702}, {port: 7702, protocol: UDP}]
    # A recovery tries the Raft ports, to find out whether the other nodes still run.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/component: maintenance
              app.kubernetes.io/instance: tkcoord
              app.kubernetes.io/name: tkcoord
      ports: [{port: 7701}]
    # The nodes and all jobs use gRPC.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: tkcoord
              app.kubernetes.io/name: tkcoord
      ports: [{port: 7700}]
    - ports: [{port: 7705}]
    - ports: [{port: 7704}]
    - ports: [{port: 7700}]
    - ports: [{port: 7703}]
      from:
        - namespaceSelector: {}

---
# Source: tkcoord/templates/disruption.yaml
# Draining machines evicts a ready node only while all nodes are ready, so that a majority keeps
# running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tkcoord
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  maxUnavailable: 1
  # A pod that is not ready, such as one that is cut off, must not block the drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: tkcoord
      app.kubernetes.io/instance: "tkcoord"
      app.kubernetes.io/component: node

---
# Source: tkcoord/templates/maintenance.yaml
# The runbooks create jobs from these templates, to run offline commands such as a recovery. The jobs
# are no part of the release, so no upgrade, rollback or GitOps tool can run such a command again.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tkcoord-maintenance
  namespace: "default"
  labels:
    app.kubernetes.io/component: maintenance
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
data:
  # Each key is the first word of the commands that its job is for. Only the snapshot commands mount
  # the backups, which may be in another zone than the node's volume.
  operator: |
    apiVersion: batch/v1
    kind: Job
    metadata:
      name: tkcoord-maintenance
      namespace: "default"
      labels:
        app.kubernetes.io/component: maintenance
        app.kubernetes.io/instance: tkcoord
        app.kubernetes.io/name: tkcoord
    spec:
      backoffLimit: 0
      template:
        metadata:
          labels:
            app.kubernetes.io/component: maintenance
            app.kubernetes.io/instance: tkcoord
            app.kubernetes.io/name: tkcoord
        spec:
          # Each attempt gets a new pod, so that its log is kept.
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: tkcoord
              image: "registry.example.com/tkcoord:0.1.0"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              args: ["@ARGS@"]
              env:
                - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
                - {name: TKCOORD_NODE_ID, value: "@NODE@"}
                - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
                - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
                - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
              resources:
                requests:
                  cpu: 100m
                  memory: 256Mi
              volumeMounts:
                - {name: operator, mountPath: /operator, readOnly: true}
                - {name: data, mountPath: /var/lib/tkcoord}
          volumes:
            - name: operator
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
                  - secret:
                      name: tkcoord-operator-tls
                      items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]
            - name: data
              persistentVolumeClaim:
                claimName: data-@NODE@
  snapshot: |
    apiVersion: batch/v1
    kind: Job
    metadata:
      name: tkcoord-maintenance
      namespace: "default"
      labels:
        app.kubernetes.io/component: maintenance
        app.kubernetes.io/instance: tkcoord
        app.kubernetes.io/name: tkcoord
    spec:
      backoffLimit: 0
      template:
        metadata:
          labels:
            app.kubernetes.io/component: maintenance
            app.kubernetes.io/instance: tkcoord
            app.kubernetes.io/name: tkcoord
        spec:
          # Each attempt gets a new pod, so that its log is kept.
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: tkcoord
              image: "registry.example.com/tkcoord:0.1.0"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              args: ["@ARGS@"]
              env:
                - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
                - {name: TKCOORD_NODE_ID, value: "@NODE@"}
                - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
                - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
                - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
              resources:
                requests:
                  cpu: 100m
                  memory: 256Mi
              volumeMounts:
                - {name: operator, mountPath: /operator, readOnly: true}
                - {name: data, mountPath: /var/lib/tkcoord}
                - {name: backups, mountPath: /backups}
          volumes:
            - name: operator
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
                  - secret:
                      name: tkcoord-operator-tls
                      items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]
            - name: data
              persistentVolumeClaim:
                claimName: data-@NODE@
            - name: backups
              persistentVolumeClaim:
                claimName: tkcoord-backups

---
# Source: tkcoord/templates/policies.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: tkcoord-policies
  namespace: "default"
  labels:
    app.kubernetes.io/component: policies
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
data:
  limits.yaml: |
    version: 2
    policies:
      monthly: {limit: 3, period: 365d}
---
# Source: tkcoord/templates/service.yaml
# This service gives each pod a DNS name. It also publishes pods that are not ready,
# because the nodes must be reachable for the bootstrap, and become ready only after it.
apiVersion: v1
kind: Service
metadata:
  name: tkcoord-nodes
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: "tkcoord"
    app.kubernetes.io/component: node
  ports:
    - {name: api, port: 7705, appProtocol: tcp}
    - {name: envoy, port: 7704, appProtocol: tcp}
    - {name: grpc, port: 7700, appProtocol: tcp}
    - {name: raft, port: 7701, appProtocol: tcp}
    - {name: gossip, port: 7702, appProtocol: tcp}
    - {name: gossip-udp, port: 7702, protocol: UDP}
    - {name: http, port: 7703}
---
# Source: tkcoord/templates/service.yaml
# Clients use this service, which leads to the nodes that are ready. The nodes
# terminate TLS themselves, so appProtocol tells a service mesh not to parse the traffic.
apiVersion: v1
kind: Service
metadata:
  name: tkcoord
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  selector:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: "tkcoord"
    app.kubernetes.io/component: node
  ports:
    - {name: api, port: 7705, appProtocol: tcp}
    - {name: envoy, port: 7704, appProtocol: tcp}
    - {name: grpc, port: 7700, appProtocol: tcp}
---
# Source: tkcoord/templates/service.yaml
# Clients use this service, which leads to all nodes, even if none is ready. The nodes
# terminate TLS themselves, so appProtocol tells a service mesh not to parse the traffic.
apiVersion: v1
kind: Service
metadata:
  name: tkcoord-all
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: "tkcoord"
    app.kubernetes.io/component: node
  ports:
    - {name: api, port: 7705, appProtocol: tcp}
    - {name: envoy, port: 7704, appProtocol: tcp}
    - {name: grpc, port: 7700, appProtocol: tcp}

---
# Source: tkcoord/templates/nodes.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tkcoord
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  serviceName: tkcoord-nodes
  replicas: 3
  # All pods start at once, because none is ready before the cluster is bootstrapped.
  # Upgrades still replace one pod at a time, and wait for its /readyz.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/component: node
      app.kubernetes.io/instance: tkcoord
      app.kubernetes.io/name: tkcoord
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: tkcoord
        app.kubernetes.io/name: tkcoord
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 35
      affinity:
        # Two voters on one machine would be lost together.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: node
                  app.kubernetes.io/instance: tkcoord
                  app.kubernetes.io/name: tkcoord
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/component: node
              app.kubernetes.io/instance: tkcoord
              app.kubernetes.io/name: tkcoord
      containers:
        - name: tkcoord
          image: "registry.example.com/tkcoord:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          # The node's certificate is given by flags, because the environment names the operator's
          # certificate for commands under kubectl exec.
          args:
            - serve
            - --tls-ca=/tls/ca.pem
            - --tls-cert=/tls/node-$(TKCOORD_NODE_ID).pem
            - --tls-key=/tls/node-$(TKCOORD_NODE_ID)-key.pem
          env:
            - name: TKCOORD_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
            - {name: TKCOORD_ADVERTISE, value: "$(TKCOORD_NODE_ID).tkcoord-nodes.default.svc"}
            - {name: TKCOORD_API, value: ":7705"}
            - {name: TKCOORD_CALLERS, value: "/tls/callers.yaml"}
            - {name: TKCOORD_CLUSTER, value: "prod"}
            - {name: TKCOORD_ENVOY, value: ":7704"}
            - {name: TKCOORD_GOSSIP, value: "[$(POD_IP)]:7702"}
            - {name: TKCOORD_GOSSIP_KEY_FILE, value: "/tls/gossip.key"}
            - {name: TKCOORD_GRPC, value: ":7700"}
            - {name: TKCOORD_HTTP, value: ":7703"}
            - {name: TKCOORD_JOIN, value: "tkcoord-0.tkcoord-nodes.default.svc:7702,tkcoord-1.tkcoord-nodes.default.svc:7702,tkcoord-2.tkcoord-nodes.default.svc:7702"}
            - {name: TKCOORD_RAFT, value: ":7701"}
            - {name: TKCOORD_SHUTDOWN_DELAY, value: "5s"}
            - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
            - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
            - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
          ports:
            - {name: api, containerPort: 7705}
            - {name: envoy, containerPort: 7704}
            - {name: grpc, containerPort: 7700}
            - {name: raft, containerPort: 7701}
            - {name: gossip, containerPort: 7702}
            - {name: gossip-udp, containerPort: 7702, protocol: UDP}
            - {name: http, containerPort: 7703}
          # A node with a large state may need minutes to read it.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 300
          # /readyz already waits for an election to end, so the probe adds little to that.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
            timeoutSeconds: 3
            failureThreshold: 2
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            failureThreshold: 6
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 2Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/tkcoord}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: operator, mountPath: /operator, readOnly: true}
      volumes:
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: tkcoord-tls}
              - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
              - secret:
                  name: tkcoord-0-tls
                  optional: false
                  items: [{key: tls.crt, path: node-tkcoord-0.pem}, {key: tls.key, path: node-tkcoord-0-key.pem}]
              - secret:
                  name: tkcoord-1-tls
                  optional: false
                  items: [{key: tls.crt, path: node-tkcoord-1.pem}, {key: tls.key, path: node-tkcoord-1-key.pem}]
              - secret:
                  name: tkcoord-2-tls
                  optional: false
                  items: [{key: tls.crt, path: node-tkcoord-2.pem}, {key: tls.key, path: node-tkcoord-2-key.pem}]
              - secret:
                  name: tkcoord-3-tls
                  optional: true
                  items: [{key: tls.crt, path: node-tkcoord-3.pem}, {key: tls.key, path: node-tkcoord-3-key.pem}]
              - secret:
                  name: tkcoord-4-tls
                  optional: true
                  items: [{key: tls.crt, path: node-tkcoord-4.pem}, {key: tls.key, path: node-tkcoord-4-key.pem}]
              - secret: {name: "tkcoord-callers", items: [{key: callers.yaml, path: callers.yaml}]}
        - name: operator
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
              - secret:
                  name: tkcoord-operator-tls
                  items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]
  volumeClaimTemplates:
    # Argo CD reports a difference unless the template has its apiVersion and kind.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: "10Gi"}}

---
# Source: tkcoord/templates/bootstrap.yaml
# This job bootstraps the cluster. It is not a Helm hook, because hooks wait until the nodes are
# ready, and the nodes become ready only after the bootstrap. A job's pod cannot be changed, so the
# name contains a hash of it: an upgrade that corrects the image replaces the job. After the time
# of --until, the command only checks that the cluster exists.
apiVersion: batch/v1
kind: Job
metadata:
  name: tkcoord-bootstrap-7b8f706d
  namespace: "default"
  labels:
    app.kubernetes.io/component: bootstrap
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  backoffLimit: 20
  template:
    metadata:
      labels:
        app.kubernetes.io/component: bootstrap
        app.kubernetes.io/instance: tkcoord
        app.kubernetes.io/name: tkcoord
    spec:
      # Each attempt gets a new pod, so that its log is kept.
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: tkcoord
          image: "registry.example.com/tkcoord:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          args: ["init","tkcoord-0.tkcoord-nodes.default.svc","tkcoord-1.tkcoord-nodes.default.svc","tkcoord-2.tkcoord-nodes.default.svc","--until=2020-01-01"]
          env:
            - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
            - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
            - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
            - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          volumeMounts:
            - {name: operator, mountPath: /operator, readOnly: true}
      volumes:
        - name: operator
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
              - secret:
                  name: tkcoord-operator-tls
                  items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]

---
# Source: tkcoord/templates/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: tkcoord-backup
  namespace: "default"
  labels:
    app.kubernetes.io/component: backup
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  schedule: "17 * * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # Without a deadline, a pod that cannot start would block all later backups.
      activeDeadlineSeconds: 1800
      template:
        metadata:
          labels:
            app.kubernetes.io/component: backup
            app.kubernetes.io/instance: tkcoord
            app.kubernetes.io/name: tkcoord
        spec:
          # Each attempt gets a new pod, so that its log is kept.
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: tkcoord
              image: "registry.example.com/tkcoord:0.1.0"
              imagePullPolicy: IfNotPresent
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              args: ["snapshot","save","/backups","--timeout=1m","--keep=48"]
              env:
                - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
                - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
                - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
                - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
              resources:
                requests:
                  cpu: 100m
                  memory: 256Mi
              volumeMounts:
                - {name: operator, mountPath: /operator, readOnly: true}
                - {name: backups, mountPath: /backups}
          volumes:
            - name: operator
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
                  - secret:
                      name: tkcoord-operator-tls
                      items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]
            - name: backups
              persistentVolumeClaim:
                claimName: tkcoord-backups

---
# Source: tkcoord/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tkcoord-operator
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  secretName: tkcoord-operator-tls
  commonName: tkcoord-chart
  uris: ["tkcoord://prod/operator"]
  usages: [digital signature, client auth]
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: tkcoord-ca
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# Source: tkcoord/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tkcoord-0
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  secretName: tkcoord-0-tls
  commonName: tkcoord-0
  dnsNames:
    - tkcoord-0.prod.tkcoord
    - tkcoord-0.tkcoord-nodes.default.svc
    - localhost
    - tkcoord
    - tkcoord.default
    - tkcoord.default.svc
    - tkcoord.default.svc.cluster.local
    - tkcoord-all
    - tkcoord-all.default
    - tkcoord-all.default.svc
    - tkcoord-all.default.svc.cluster.local
    - tkcoord-nodes
    - tkcoord-nodes.default
    - tkcoord-nodes.default.svc
    - tkcoord-nodes.default.svc.cluster.local
  ipAddresses: ["127.0.0.1"]
  usages: [digital signature, server auth, client auth]
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: tkcoord-ca
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# Source: tkcoord/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tkcoord-1
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  secretName: tkcoord-1-tls
  commonName: tkcoord-1
  dnsNames:
    - tkcoord-1.prod.tkcoord
    - tkcoord-1.tkcoord-nodes.default.svc
    - localhost
    - tkcoord
    - tkcoord.default
    - tkcoord.default.svc
    - tkcoord.default.svc.cluster.local
    - tkcoord-all
    - tkcoord-all.default
    - tkcoord-all.default.svc
    - tkcoord-all.default.svc.cluster.local
    - tkcoord-nodes
    - tkcoord-nodes.default
    - tkcoord-nodes.default.svc
    - tkcoord-nodes.default.svc.cluster.local
  ipAddresses: ["127.0.0.1"]
  usages: [digital signature, server auth, client auth]
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: tkcoord-ca
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# Source: tkcoord/templates/certificates.yaml
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tkcoord-2
  namespace: "default"
  labels:
    app.kubernetes.io/component: node
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
spec:
  secretName: tkcoord-2-tls
  commonName: tkcoord-2
  dnsNames:
    - tkcoord-2.prod.tkcoord
    - tkcoord-2.tkcoord-nodes.default.svc
    - localhost
    - tkcoord
    - tkcoord.default
    - tkcoord.default.svc
    - tkcoord.default.svc.cluster.local
    - tkcoord-all
    - tkcoord-all.default
    - tkcoord-all.default.svc
    - tkcoord-all.default.svc.cluster.local
    - tkcoord-nodes
    - tkcoord-nodes.default
    - tkcoord-nodes.default.svc
    - tkcoord-nodes.default.svc.cluster.local
  ipAddresses: ["127.0.0.1"]
  usages: [digital signature, server auth, client auth]
  issuerRef:
    group: cert-manager.io
    kind: Issuer
    name: tkcoord-ca
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# Source: tkcoord/templates/policies.yaml
# This job is a hook, so that a refused change of policies fails the upgrade, and Helm prints the
# reason. The job may start before the cluster is bootstrapped, so an init container reads from the
# cluster first. Only a failure of that container is retried.
apiVersion: batch/v1
kind: Job
metadata:
  name: tkcoord-policies
  namespace: "default"
  labels:
    app.kubernetes.io/component: policies
    app.kubernetes.io/instance: tkcoord
    app.kubernetes.io/name: tkcoord
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 4
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: tkcoord, operator: In, values: [1, 2]}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        app.kubernetes.io/component: policies
        app.kubernetes.io/instance: tkcoord
        app.kubernetes.io/name: tkcoord
    spec:
      # Each attempt gets a new pod, so that its log is kept.
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: init
          image: "registry.example.com/tkcoord:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          args: ["policy","history","--timeout=1m"]
          env:
            - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
            - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
            - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
            - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          volumeMounts:
            - {name: operator, mountPath: /operator, readOnly: true}
      containers:
        - name: tkcoord
          image: "registry.example.com/tkcoord:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          args: ["policy","apply","--yes","--timeout=1m","--message=Helm release default/tkcoord","--file=/policies"]
          env:
            - {name: TKCOORD_ADDR, value: "tkcoord-0.tkcoord-nodes.default.svc,tkcoord-1.tkcoord-nodes.default.svc,tkcoord-2.tkcoord-nodes.default.svc"}
            - {name: TKCOORD_TLS_CA, value: "/operator/ca.pem"}
            - {name: TKCOORD_TLS_CERT, value: "/operator/client.pem"}
            - {name: TKCOORD_TLS_KEY, value: "/operator/client-key.pem"}
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          volumeMounts:
            - {name: operator, mountPath: /operator, readOnly: true}
            - {name: policies, mountPath: /policies}
      volumes:
        - name: operator
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: tkcoord-operator-tls, items: [{key: ca.crt, path: ca.pem}]}
              - secret:
                  name: tkcoord-operator-tls
                  items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]
        - name: policies
          configMap:
            name: tkcoord-policies

