{{- if .Values.bootstrap.until }}
{{- $args := concat (list "init") (include "tkcoord.seeds" . | fromJsonArray) (list (printf "--until=%s" .Values.bootstrap.until)) }}
{{- $pod := include "tkcoord.jobPod" (dict "root" . "component" "bootstrap" "args" (concat $args .Values.bootstrap.extraArgs)) -}}
# This job bootstraps the cluster. It is not a Helm hook, because hooks wait until the nodes are
# ready, and the nodes become ready only after the bootstrap. A job's pod cannot be changed, so the
# name contains a hash of it: an upgrade that corrects the image replaces the job. After the time
# of --until, the command only checks that the cluster exists.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "tkcoord.metadata" (dict "root" . "component" "bootstrap" "suffix" (printf "bootstrap-%.8s" (sha256sum $pod))) | nindent 2 }}
spec:
  backoffLimit: 20
  template: {{- $pod | nindent 4 }}
{{- end }}
