---
# Source: tkcoord/templates/disruption.yaml
# Draining machines evicts one node at a time, and the next one only when that node is
# ready again, so that a majority keeps running.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tkcoord
  labels:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: tkcoord
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: tkcoord
      app.kubernetes.io/instance: tkcoord

---
# Source: tkcoord/templates/service.yaml
# This service gives each pod a DNS name. It also publishes pods that are not ready,
# because the nodes must be reachable for the bootstrap, and become ready only after it.
apiVersion: v1
kind: Service
metadata:
  name: tkcoord
  labels:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: tkcoord
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: tkcoord
  ports:
    - {name: grpc, port: 7700}
    - {name: raft, port: 7701}
    - {name: gossip, port: 7702}
    - {name: gossip-udp, port: 7702, protocol: UDP}
    - {name: http, port: 7703}

---
# Source: tkcoord/templates/nodes.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tkcoord
  labels:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: tkcoord
spec:
  serviceName: tkcoord
  replicas: 3
  # All pods start at once, because none is ready before the cluster is bootstrapped.
  # Upgrades still replace one pod at a time, and wait for its /readyz.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: tkcoord
      app.kubernetes.io/instance: tkcoord
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tkcoord
        app.kubernetes.io/instance: tkcoord
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      # Two voters on one machine would be lost together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: tkcoord
                  app.kubernetes.io/instance: tkcoord
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: tkcoord
              app.kubernetes.io/instance: tkcoord
      containers:
        - name: tkcoord
          image: "tkcoord:1.0.0"
          args: [serve]
          env:
            - name: TKCOORD_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TKCOORD_ADVERTISE, value: "$(TKCOORD_NODE_ID).tkcoord.default.svc"}
            - {name: TKCOORD_CLUSTER, value: "prod"}
            - {name: TKCOORD_JOIN, value: "tkcoord-0.tkcoord.default.svc:7702,tkcoord-1.tkcoord.default.svc:7702,tkcoord-2.tkcoord.default.svc:7702"}
            - {name: TKCOORD_GRPC, value: ":7700"}
            - {name: TKCOORD_RAFT, value: ":7701"}
            - {name: TKCOORD_GOSSIP, value: ":7702"}
            - {name: TKCOORD_HTTP, value: ":7703"}
            - {name: TKCOORD_TLS_CERT, value: /tls/node-$(TKCOORD_NODE_ID).pem}
            - {name: TKCOORD_TLS_KEY, value: /tls/node-$(TKCOORD_NODE_ID)-key.pem}
            - {name: TKCOORD_TLS_CA, value: /tls/ca.pem}
            - {name: TKCOORD_GOSSIP_KEY_FILE, value: /tls/gossip.key}
          ports:
            - {name: grpc, containerPort: 7700}
            - {name: raft, containerPort: 7701}
            - {name: gossip, containerPort: 7702}
            - {name: gossip-udp, containerPort: 7702, protocol: UDP}
            - {name: http, containerPort: 7703}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/tkcoord}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: tkcoord-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}

---
# Source: tkcoord/templates/bootstrap.yaml
# This job bootstraps the cluster during the install. It is not a Helm hook, because hooks
# wait until the nodes are ready, and the nodes become ready only after the bootstrap.
apiVersion: batch/v1
kind: Job
metadata:
  name: tkcoord-bootstrap
  labels:
    app.kubernetes.io/name: tkcoord
    app.kubernetes.io/instance: tkcoord
spec:
  backoffLimit: 20
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: "tkcoord:1.0.0"
          args:
            - init
            - tkcoord-0.tkcoord.default.svc
            - tkcoord-1.tkcoord.default.svc
            - tkcoord-2.tkcoord.default.svc
            - --tls-ca=/tls/ca.pem
            - --tls-cert=/tls/node-tkcoord-0.pem
            - --tls-key=/tls/node-tkcoord-0-key.pem
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: tkcoord-tls, defaultMode: 0440}
