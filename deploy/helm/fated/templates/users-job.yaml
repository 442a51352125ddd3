{{- $auth := (include "fated.values" . | fromJson).auth }}
{{- if and $auth.enabled (gt (int .Values.replicas) 0) }}
{{- $name := printf "%s-users" (include "fated.name" .) }}
{{- $root := $auth.rootPassword }}
{{- $users := dict "root" (dict "passwordFile" "root") }}
{{- $sources := list (dict "configMap" (dict "name" $name)) }}
{{- $sources = append $sources (dict "secret" (dict "name" $root.secretName "items" (list (dict "key" $root.key "path" "root")))) }}
{{- $previous := dict "key" (printf "previous-%s" $root.key) "path" "previous-root" }}
{{- $sources = append $sources (dict "secret" (dict "name" $root.secretName "optional" true "items" (list $previous))) }}
{{- range $user, $about := $auth.users }}
{{- $entry := dict "roles" ($about.roles | default list) }}
{{- if $about.secretName }}
{{- $file := printf "user-%s" (urlquery $user) }}
{{- $_ := set $entry "passwordFile" $file }}
{{- $item := dict "key" ($about.key | default "password") "path" $file }}
{{- $sources = append $sources (dict "secret" (dict "name" $about.secretName "items" (list $item))) }}
{{- end }}
{{- $_ := set $users $user $entry }}
{{- end }}
{{- $volume := dict "name" "users" "projected" (dict "defaultMode" 0440 "sources" $sources) }}
{{- $mount := dict "name" "users" "mountPath" "/accounts" "readOnly" true }}
{{- $arguments := list "auth" "apply" "/accounts/users.json" "--previous-password-file=/accounts/previous-root" "--retry-for=4m" (printf "--prune=%t" $auth.prune) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
data:
  users.json: |
    {{- dict "users" $users "roles" $auth.roles | toPrettyJson | nindent 4 }}
---
# A hook runs at every upgrade, so it also applies passwords that have changed only in their secrets.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    argocd.argoproj.io/hook: PostSync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 900
  template: {{- include "fated.clientPod" (dict "root" . "arguments" $arguments "endpoints" (include "fated.clientUrl" .) "volumes" (list $volume) "mounts" (list $mount)) | nindent 4 }}
{{- end }}
