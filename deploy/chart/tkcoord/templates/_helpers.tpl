{{- define "tkcoord.selector" -}}
app.kubernetes.io/name: tkcoord
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The addresses of the pods, as a JSON list. */}}
{{- define "tkcoord.hosts" -}}
{{- $hosts := list }}
{{- range until (int .Values.replicas) }}
{{- $hosts = append $hosts (printf "%s-%d.%s.%s.svc" $.Release.Name . $.Release.Name $.Release.Namespace) }}
{{- end }}
{{- toJson $hosts }}
{{- end }}

{{- define "tkcoord.security" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "tkcoord.user" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
seccompProfile: {type: RuntimeDefault}
{{- end }}
