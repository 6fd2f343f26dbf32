{{- if .Values.networkPolicy.enabled }}
{{- $nodes := include "tkcoord.selector" . | fromYaml -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "tkcoord.metadata" (dict "root" .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- toYaml $nodes | nindent 6 }}
  # Egress is not restricted, because only you know the addresses of a parent or a collector.
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- toYaml $nodes | nindent 14 }}
      ports: [{port: 7701}, {port: 7702}, {port: 7702, protocol: UDP}]
    # A recovery tries the Raft ports, to find out whether the other nodes still run.
    - from:
        - podSelector:
            matchLabels: {{- merge (dict "app.kubernetes.io/component" "maintenance") $nodes | toYaml | nindent 14 }}
      ports: [{port: 7701}]
    # The nodes and all jobs use gRPC.
    - from:
        - podSelector:
            matchLabels: {{- omit $nodes "app.kubernetes.io/component" | toYaml | nindent 14 }}
      ports: [{port: 7700}]
    {{- range $name, $port := set (include "tkcoord.clientPorts" . | fromYaml) "http" 7703 }}
    - ports: [{port: {{ $port }}}]
      {{- with get $.Values.networkPolicy.from $name }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
