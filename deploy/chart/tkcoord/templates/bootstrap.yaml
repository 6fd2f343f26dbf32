{{- if and .Release.IsInstall .Values.bootstrap }}
# This job bootstraps the cluster during the install. It is not a Helm hook, because hooks
# wait until the nodes are ready, and the nodes become ready only after the bootstrap.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-bootstrap
  labels: {{- include "tkcoord.selector" . | nindent 4 }}
spec:
  backoffLimit: 20
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- include "tkcoord.user" . | nindent 8 }}
      containers:
        - name: init
          image: "{{ .Values.image }}:{{ required "set tag to that of the image" .Values.tag }}"
          args:
            - init
            {{- range include "tkcoord.hosts" . | fromJsonArray }}
            - {{ . }}
            {{- end }}
            - --tls-ca=/tls/ca.pem
            - --tls-cert=/tls/node-{{ .Release.Name }}-0.pem
            - --tls-key=/tls/node-{{ .Release.Name }}-0-key.pem
          securityContext: {{- include "tkcoord.security" . | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ .Values.tlsSecret }}, defaultMode: 0440}
{{- end }}
