{{- define "tkcoord.nodeEnv" -}}
TKCOORD_ADVERTISE: $(TKCOORD_NODE_ID).{{ include "tkcoord.domain" . }}
TKCOORD_CLUSTER: {{ .Values.cluster | quote }}
TKCOORD_JOIN: {{ include "tkcoord.seeds" . | fromJsonArray | join ":7702," }}:7702
TKCOORD_RAFT: ":7701"
{{- /* On all addresses, gossip would look for a private one, and pods may have none. */}}
TKCOORD_GOSSIP: "[$(POD_IP)]:7702"
TKCOORD_HTTP: ":7703"
{{- range $name, $port := include "tkcoord.clientPorts" . | fromYaml }}
TKCOORD_{{ upper $name }}: ":{{ $port }}"
{{- end }}
{{- if not .Values.api }}
{{- /* The image has a value for this variable. */}}
TKCOORD_API: ""
{{- end }}
TKCOORD_SHUTDOWN_DELAY: {{ int .Values.shutdownDelaySeconds }}s
TKCOORD_GOSSIP_KEY_FILE: /tls/gossip.key
{{- if .Values.callersSecret }}
TKCOORD_CALLERS: /tls/callers.yaml
{{- end }}
{{- with .Values.parent.addresses }}
TKCOORD_PARENT: {{ join "," . | quote }}
{{- end }}
{{- if .Values.parent.caSecret }}
TKCOORD_PARENT_CA: /tls/parent-ca.pem
{{- end }}
{{- if .Values.tls.operatorInNodes }}
{{ include "tkcoord.operatorEnv" . }}
{{- end }}
{{- end }}

{{- $selector := include "tkcoord.selector" . | fromYaml }}
{{- $csi := and .Values.tls.certManager.enabled .Values.tls.certManager.csiDriver -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "tkcoord.metadata" (dict "root" .) | nindent 2 }}
spec:
  serviceName: {{ include "tkcoord.name" . }}-nodes
  replicas: {{ .Values.replicas }}
  # All pods start at once, because none is ready before the cluster is bootstrapped.
  # Upgrades still replace one pod at a time, and wait for its /readyz.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tkcoord.labels" (dict "root" . "labels" .Values.podLabels) | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "tkcoord.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add 30 .Values.shutdownDelaySeconds }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
        # Two voters on one machine would be lost together.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- toYaml $selector | nindent 18 }}
        {{- end }}
      topologySpreadConstraints:
        {{- range .Values.topologySpreadConstraints }}
        - {{ hasKey . "labelSelector" | ternary . (merge (dict "labelSelector" (dict "matchLabels" $selector)) .) | toJson }}
        {{- else }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- toYaml $selector | nindent 14 }}
        {{- end }}
      containers:
        - name: tkcoord
          {{- include "tkcoord.container" . | nindent 10 }}
          # The node's certificate is given by flags, because the environment names the operator's
          # certificate for commands under kubectl exec.
          args:
            - serve
            - --tls-ca=/tls/ca.pem
            - --tls-cert={{ ternary "/node-tls/tls.crt" "/tls/node-$(TKCOORD_NODE_ID).pem" $csi }}
            - --tls-key={{ ternary "/node-tls/tls.key" "/tls/node-$(TKCOORD_NODE_ID)-key.pem" $csi }}
            {{- with .Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: TKCOORD_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            {{- range $name, $value := mergeOverwrite (include "tkcoord.nodeEnv" . | fromYaml) .Values.settings }}
            - {name: {{ $name }}, value: {{ $value | quote }}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $name, $port := include "tkcoord.clientPorts" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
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
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tkcoord}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- if $csi }}
            - {name: node-tls, mountPath: /node-tls, readOnly: true}
            {{- end }}
            {{- if .Values.tls.operatorInNodes }}
            - {name: operator, mountPath: /operator, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "tkcoord.nodeVolumes" . | nindent 8 }}
        {{- if .Values.tls.operatorInNodes }}
        - {{ include "tkcoord.operatorVolume" . | indent 10 | trim }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    # Argo CD reports a difference unless the template has its apiVersion and kind.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size | quote }}}}
