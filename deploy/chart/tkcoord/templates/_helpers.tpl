{{/* The prefix of all names. The limit leaves room for suffixes within the 63 characters of a label. */}}
{{- define "tkcoord.name" -}}
{{- $name := default .Release.Name .Values.fullnameOverride }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$" $name) }}
{{- fail (printf "the name %q must be a DNS label of at most 40 characters: set fullnameOverride" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* The labels that select the nodes' pods, and not those of the jobs. */}}
{{- define "tkcoord.selector" -}}
app.kubernetes.io/name: tkcoord
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* The labels of a resource or a pod. It takes a dict with root, and optionally component and labels. */}}
{{- define "tkcoord.labels" -}}
{{- $own := include "tkcoord.selector" .root | fromYaml }}
{{- $_ := set $own "app.kubernetes.io/component" (default "node" .component) }}
{{- merge $own (default dict .labels) .root.Values.commonLabels | toYaml }}
{{- end }}

{{/* The metadata of a resource. It takes the dict of tkcoord.labels, optionally with suffix and annotations. */}}
{{- define "tkcoord.metadata" -}}
name: {{ include "tkcoord.name" .root }}{{ with .suffix }}-{{ . }}{{ end }}
namespace: {{ .root.Release.Namespace | quote }}
labels: {{- include "tkcoord.labels" . | nindent 2 }}
{{- with merge dict (default dict .annotations) .root.Values.commonAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The domain below which each pod has its DNS name. */}}
{{- define "tkcoord.domain" -}}
{{ include "tkcoord.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/*
The DNS names of the first three pods, as a JSON list. The other pods find the cluster through these,
so scaling between three and five nodes restarts no pod.
*/}}
{{- define "tkcoord.seeds" -}}
{{- $hosts := list }}
{{- range until (int (min .Values.replicas 3)) }}
{{- $hosts = append $hosts (printf "%s-%d.%s" (include "tkcoord.name" $) . (include "tkcoord.domain" $)) }}
{{- end }}
{{- toJson $hosts }}
{{- end }}

{{/* The ports for clients, as a YAML map. */}}
{{- define "tkcoord.clientPorts" -}}
grpc: 7700
{{- if .Values.envoy }}
envoy: 7704
{{- end }}
{{- if .Values.api }}
api: 7705
{{- end }}
{{- end }}

{{/* The fields that the specs of all pods share. */}}
{{- define "tkcoord.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field := list "imagePullSecrets" "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "tkcoord.container" -}}
{{- with .Values.image -}}
image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ default $.Chart.AppVersion .tag }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* A container of a job, without its name. It takes the dict of tkcoord.jobPod. */}}
{{- define "tkcoord.jobContainer" -}}
{{ include "tkcoord.container" .root }}
args: {{ toJson .args }}
env:
  {{- range $name, $value := merge (include "tkcoord.operatorEnv" .root | fromYaml) (default dict .env) }}
  - {name: {{ $name }}, value: {{ $value | quote }}}
  {{- end }}
resources: {{- toYaml .root.Values.jobs.resources | nindent 2 }}
volumeMounts:
  - {name: operator, mountPath: /operator, readOnly: true}
  {{- range .volumes }}
  - {name: {{ .name }}, mountPath: {{ .mountPath }}}
  {{- end }}
{{- end }}

{{/*
The pod template of a job that runs a command as the operator. It takes a dict with root, component and
args, and optionally env, volumes and initArgs. volumes is a list of dicts with name, mountPath and
source. initArgs is a command for an init container.
*/}}
{{- define "tkcoord.jobPod" -}}
{{- $values := .root.Values -}}
metadata:
  labels: {{- include "tkcoord.labels" (dict "root" .root "component" .component "labels" $values.jobs.podLabels) | nindent 4 }}
  {{- with $values.jobs.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  # Each attempt gets a new pod, so that its log is kept.
  restartPolicy: Never
  {{- include "tkcoord.pod" .root | nindent 2 }}
  {{- with $values.affinity.nodeAffinity }}
  affinity:
    nodeAffinity: {{- toYaml . | nindent 6 }}
  {{- end }}
  {{- with .initArgs }}
  initContainers:
    - name: init
      {{- include "tkcoord.jobContainer" (dict "root" $.root "args" .) | nindent 6 }}
  {{- end }}
  containers:
    - name: tkcoord
      {{- include "tkcoord.jobContainer" . | nindent 6 }}
  volumes:
    - {{ include "tkcoord.operatorVolume" .root | indent 6 | trim }}
    {{- range .volumes }}
    - name: {{ .name }}
      {{- toYaml .source | nindent 6 }}
    {{- end }}
{{- end }}
