apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "tkcoord.selector" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  # All pods start at once, because none is ready before the cluster is bootstrapped.
  # Upgrades still replace one pod at a time, and wait for its /readyz.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "tkcoord.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tkcoord.selector" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext: {{- include "tkcoord.user" . | nindent 8 }}
      # Two voters on one machine would be lost together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "tkcoord.selector" . | nindent 18 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "tkcoord.selector" . | nindent 14 }}
      containers:
        - name: tkcoord
          image: "{{ .Values.image }}:{{ required "set tag to that of the image" .Values.tag }}"
          args: [serve]
          env:
            - name: TKCOORD_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TKCOORD_ADVERTISE, value: "$(TKCOORD_NODE_ID).{{ .Release.Name }}.{{ .Release.Namespace }}.svc"}
            - {name: TKCOORD_CLUSTER, value: {{ .Values.cluster | quote }}}
            - {name: TKCOORD_JOIN, value: "{{ include "tkcoord.hosts" . | fromJsonArray | join ":7702," }}:7702"}
            - {name: TKCOORD_GRPC, value: ":7700"}
            - {name: TKCOORD_RAFT, value: ":7701"}
            - {name: TKCOORD_GOSSIP, value: ":7702"}
            - {name: TKCOORD_HTTP, value: ":7703"}
            {{- if .Values.api }}
            - {name: TKCOORD_API, value: ":7705"}
            {{- end }}
            - {name: TKCOORD_TLS_CERT, value: /tls/node-$(TKCOORD_NODE_ID).pem}
            - {name: TKCOORD_TLS_KEY, value: /tls/node-$(TKCOORD_NODE_ID)-key.pem}
            - {name: TKCOORD_TLS_CA, value: /tls/ca.pem}
            - {name: TKCOORD_GOSSIP_KEY_FILE, value: /tls/gossip.key}
            {{- range $name, $value := .Values.settings }}
            - {name: {{ $name }}, value: {{ $value | quote }}}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7700}
            - {name: raft, containerPort: 7701}
            - {name: gossip, containerPort: 7702}
            - {name: gossip-udp, containerPort: 7702, protocol: UDP}
            - {name: http, containerPort: 7703}
            {{- if .Values.api }}
            - {name: api, containerPort: 7705}
            {{- end }}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            failureThreshold: 6
          securityContext: {{- include "tkcoord.security" . | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tkcoord}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ .Values.tlsSecret }}, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
