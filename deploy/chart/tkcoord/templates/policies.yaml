{{- $policies := .Values.policies }}
{{- $volumes := list }}
{{- if $policies.files }}
{{- $source := dict "configMap" (dict "name" (printf "%s-policies" (include "tkcoord.name" .))) }}
{{- $volumes = append $volumes (dict "name" "policies" "mountPath" "/policies" "source" $source) -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "tkcoord.metadata" (dict "root" . "component" "policies" "suffix" "policies") | nindent 2 }}
data: {{- toYaml $policies.files | nindent 2 }}
{{- end }}
{{- with $policies.existingConfigMap }}
{{- $volumes = append $volumes (dict "name" "more-policies" "mountPath" "/more-policies" "source" (dict "configMap" (dict "name" .))) }}
{{- end }}
{{- if $volumes }}
{{- $args := list "policy" "apply" "--yes" "--timeout=1m" (printf "--message=Helm release %s/%s" .Release.Namespace .Release.Name) }}
{{- range $volumes }}
{{- $args = append $args (printf "--file=%s" .mountPath) }}
{{- end }}
{{- range $policies.forgetUsage }}
{{- /* The value of the flag is a line of CSV. */}}
{{- $name := ternary (printf "\"%s\"" (replace "\"" "\"\"" .)) . (regexMatch "[,\"]" .) }}
{{- $args = append $args (printf "--forget-usage=%s" $name) }}
{{- end }}
{{- range $flag, $isSet := dict "--prune" $policies.prune "--local" $policies.local }}
{{- if $isSet }}
{{- $args = append $args $flag }}
{{- end }}
{{- end }}
{{- $hook := dict "helm.sh/hook" "post-install,post-upgrade,post-rollback" "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $_ := set $hook "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- $job := dict "root" . "component" "policies" "args" $args "volumes" $volumes "initArgs" (list "policy" "history" "--timeout=1m") }}
---
# This job is a hook, so that a refused change of policies fails the upgrade, and Helm prints the
# reason. The job may start before the cluster is bootstrapped, so an init container reads from the
# cluster first. Only a failure of that container is retried.
apiVersion: batch/v1
kind: Job
metadata: {{- include "tkcoord.metadata" (dict "root" . "component" "policies" "suffix" "policies" "annotations" $hook) | nindent 2 }}
spec:
  backoffLimit: 4
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: tkcoord, operator: In, values: [1, 2]}
  ttlSecondsAfterFinished: 86400
  template: {{- include "tkcoord.jobPod" $job | nindent 4 }}
{{- end }}
