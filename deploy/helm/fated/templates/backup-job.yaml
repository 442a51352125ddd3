{{- $values := include "fated.values" . | fromJson }}
{{- $backup := $values.backup }}
{{- if $backup.enabled }}
{{- $name := printf "%s-backup" (include "fated.name" .) }}
{{- $isPaused := or (eq (int .Values.replicas) 0) (ne $values.restore.file "") $values.restore.fromUrl }}
{{- $volume := dict "name" "backups" "persistentVolumeClaim" (dict "claimName" (include "fated.backupClaim" .)) }}
{{- $mount := dict "name" "backups" "mountPath" "/backups" }}
{{- $arguments := list "snapshot" "backup" "/backups" (printf "--keep=%d" (int $backup.keep)) "--retry-for=5m" }}
{{- $pod := include "fated.clientPod" (dict "root" . "arguments" $arguments "endpoints" (include "fated.clientUrl" .) "volumes" (list $volume) "mounts" (list $mount)) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  {{- with $backup.timeZone }}
  timeZone: {{ quote . }}
  {{- end }}
  suspend: {{ $isPaused }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job that hangs would prevent all later ones.
      activeDeadlineSeconds: 3600
      template: {{- nindent 8 $pod }}
{{- if not $isPaused }}
---
# Saves the first snapshot at once. Many storage classes bind a claim only when a pod uses it, and both Argo CD and
# `helm --wait` wait for that. The template of a job is immutable, so the name contains its hash.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  backoffLimit: 6
  template: {{- nindent 4 $pod }}
{{- end }}
{{- if not $backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "fated.backupClaim" . }}
  labels: {{- include "fated.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: {{- toYaml $backup.accessModes | nindent 4 }}
  {{- with $backup.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backup.size }}
{{- end }}
{{- end }}
