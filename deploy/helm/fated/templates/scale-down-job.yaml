{{- $values := include "fated.values" . | fromJson }}
{{- $replicas := int .Values.replicas }}
{{- /* Nine is the maximum number of members. With no replicas the members only stop. */}}
{{- if and $values.scaling.automatic (gt $replicas 0) (lt $replicas 9) }}
{{- $arguments := list "member" "drop" "--if-resolvable" "--retry-for=2m" }}
{{- range untilStep $replicas 9 1 | reverse }}
{{- $arguments = append $arguments (include "fated.host" (list $ .)) }}
{{- end }}
{{- $endpoints := list }}
{{- range until $replicas }}
{{- $endpoints = append $endpoints (printf "%s://%s:2379" (include "fated.scheme" $) (include "fated.host" (list $ .))) }}
{{- end }}
# Removes members from the cluster while their pods still count towards the quorum. A pod has a host name only
# while it exists. If no pod is to be deleted, the job succeeds without a cluster and without secrets: Argo CD also
# runs it before the first sync, and an upgrade must be able to repair a cluster that is down.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "fated.name" . }}-scale-down
  labels: {{- include "fated.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    argocd.argoproj.io/hook: PreSync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 280
  template: {{- include "fated.clientPod" (dict "root" . "arguments" $arguments "endpoints" (join "," $endpoints) "optional" true) | nindent 4 }}
{{- end }}
