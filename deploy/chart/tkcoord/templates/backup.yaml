{{- if .Values.backup.enabled }}
{{- if not .Values.backup.volume }}
{{- fail "backup.volume must name a volume, such as {persistentVolumeClaim: {claimName: tkcoord-backups}}" }}
{{- end }}
{{- $volumes := list (dict "name" "backups" "mountPath" "/backups" "source" .Values.backup.volume) }}
{{- $args := list "snapshot" "save" "/backups" "--timeout=1m" (printf "--keep=%d" (int .Values.backup.keep)) -}}
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "tkcoord.metadata" (dict "root" . "component" "backup" "suffix" "backup") | nindent 2 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # Without a deadline, a pod that cannot start would block all later backups.
      activeDeadlineSeconds: 1800
      template: {{- include "tkcoord.jobPod" (dict "root" . "component" "backup" "args" $args "volumes" $volumes) | nindent 8 }}
{{- end }}
