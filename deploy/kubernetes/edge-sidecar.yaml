# An application with an edge in each pod. docs/operators/kubernetes.md creates the secret.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers:
        - name: app
          image: registry.example.com/web:1.0
          env:
            - {name: TKCOORD_URLS, value: "http://127.0.0.1:7605"}
      initContainers:
        - name: edge
          # This makes it a sidecar, which starts before the application and stops after it.
          restartPolicy: Always
          image: registry.example.com/tkcoord:0.1.0
          args: [edge]
          env:
            - {name: TKCOORD_ADDR, value: tkcoord.tkcoord.svc}
            - {name: TKCOORD_TLS_CA, value: /secret/ca.pem}
            - {name: TKCOORD_TOKEN_FILE, value: /secret/edge.token}
            # Only this pod reaches the API. The image's default is all interfaces.
            - {name: TKCOORD_API, value: "127.0.0.1:7605"}
            # The kubelet and Prometheus connect to the pod's address.
            - {name: TKCOORD_HTTP, value: ":7603"}
            - {name: TKCOORD_METRICS_TOKEN_FILE, value: /secret/metrics.token}
          ports:
            - {name: edge-http, containerPort: 7603}
          # /healthz does not depend on the cluster, so the application also starts in an outage.
          startupProbe:
            httpGet: {path: /healthz, port: 7603}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: 7603}
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: tkcoord-edge, mountPath: /secret, readOnly: true}
      volumes:
        - name: tkcoord-edge
          secret: {secretName: tkcoord-edge}
