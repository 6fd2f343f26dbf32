{{/* A job that runs the command @ARGS@ on the volume of the node @NODE@. It takes a dict with root and further volumes. */}}
{{- define "tkcoord.maintenanceJob" -}}
{{- $data := dict "name" "data" "mountPath" "/var/lib/tkcoord" "source" (dict "persistentVolumeClaim" (dict "claimName" "data-@NODE@")) }}
{{- $job := dict "root" .root "component" "maintenance" "suffix" "maintenance" "volumes" (prepend .volumes $data) }}
{{- $job = merge $job (dict "args" (list "@ARGS@") "env" (dict "TKCOORD_NODE_ID" "@NODE@")) -}}
apiVersion: batch/v1
kind: Job
metadata: {{- include "tkcoord.metadata" $job | nindent 2 }}
spec:
  backoffLimit: 0
  template: {{- include "tkcoord.jobPod" $job | nindent 4 }}
{{- end -}}

# The runbooks create jobs from these templates, to run offline commands such as a recovery. The jobs
# are no part of the release, so no upgrade, rollback or GitOps tool can run such a command again.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "tkcoord.metadata" (dict "root" . "component" "maintenance" "suffix" "maintenance") | nindent 2 }}
data:
  # Each key is the first word of the commands that its job is for. Only the snapshot commands mount
  # the backups, which may be in another zone than the node's volume.
  operator: |
    {{- include "tkcoord.maintenanceJob" (dict "root" . "volumes" list) | nindent 4 }}
  {{- with .Values.backup.volume }}
  snapshot: |
    {{- include "tkcoord.maintenanceJob" (dict "root" $ "volumes" (list (dict "name" "backups" "mountPath" "/backups" "source" .))) | nindent 4 }}
  {{- end }}
