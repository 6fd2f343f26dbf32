{{- if and .Values.maintenance.enabled .Values.maintenance.args }}
{{- $node := printf "%s-%d" (include "tkcoord.name" .) (int .Values.maintenance.pod) }}
{{- $claim := dict "persistentVolumeClaim" (dict "claimName" (printf "data-%s" $node)) }}
{{- $volumes := list (dict "name" "data" "mountPath" "/var/lib/tkcoord" "source" $claim) }}
{{- /* Other commands do not mount the backups, which may be in another zone than the node's volume. */}}
{{- if eq (first .Values.maintenance.args) "snapshot" }}
{{- if not .Values.backup.volume }}
{{- fail "backup.volume must name the volume with the snapshots" }}
{{- end }}
{{- $volumes = append $volumes (dict "name" "backups" "mountPath" "/backups" "source" .Values.backup.volume) }}
{{- end }}
{{- $job := dict "root" . "component" "maintenance" "args" .Values.maintenance.args "volumes" $volumes "env" (dict "TKCOORD_NODE_ID" $node) }}
{{- $pod := include "tkcoord.jobPod" $job -}}
# This job runs one command on the volume of a stopped node. The name contains a hash of the pod,
# so each new command replaces the job.
apiVersion: batch/v1
kind: Job
metadata: {{- include "tkcoord.metadata" (set $job "suffix" (printf "maintenance-%.8s" (sha256sum $pod))) | nindent 2 }}
spec:
  backoffLimit: 0
  template: {{- $pod | nindent 4 }}
{{- end }}
