{{- $ports := include "tkcoord.clientPorts" . | fromYaml -}}
# This service gives each pod a DNS name. It also publishes pods that are not ready,
# because the nodes must be reachable for the bootstrap, and become ready only after it.
apiVersion: v1
kind: Service
metadata: {{- include "tkcoord.metadata" (dict "root" . "suffix" "nodes") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tkcoord.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, appProtocol: tcp}
    {{- end }}
    - {name: raft, port: 7701, appProtocol: tcp}
    - {name: gossip, port: 7702, appProtocol: tcp}
    - {name: gossip-udp, port: 7702, protocol: UDP}
    - {name: http, port: 7703}
{{- /* Kubernetes has no service that prefers ready pods and falls back to the others, so there are two. */}}
{{- range $suffix := list "" "all" }}
---
# Clients use this service, which leads to {{ if $suffix }}all nodes, even if none is ready{{ else }}the nodes that are ready{{ end }}. The nodes
# terminate TLS themselves, so appProtocol tells a service mesh not to parse the traffic.
apiVersion: v1
kind: Service
metadata: {{- include "tkcoord.metadata" (dict "root" $ "suffix" $suffix "annotations" $.Values.service.annotations) | nindent 2 }}
spec:
  {{- if $suffix }}
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{- include "tkcoord.selector" $ | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}, appProtocol: tcp}
    {{- end }}
{{- end }}
{{- with .Values.externalService }}
{{- if .enabled }}
---
apiVersion: v1
kind: Service
metadata: {{- include "tkcoord.metadata" (dict "root" $ "suffix" "external" "annotations" .annotations) | nindent 2 }}
spec:
  type: {{ .type }}
  {{- with .spec }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  selector: {{- include "tkcoord.selector" $ | nindent 4 }}
  ports:
    {{- range .ports }}
    - {name: {{ . }}, port: {{ get $ports . | required (printf "externalService.ports has %s, so set %s to true" . .) }}, appProtocol: tcp}
    {{- end }}
{{- end }}
{{- end }}
