{{- if and .Values.tls.enabled (eq .Values.tls.source "job") }}
{{- $name := printf "%s-certificates" (include "fated.name" .) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ include "fated.secret" . }}]
    verbs: [get, update]
  # Kubernetes cannot restrict `create` to a resource name.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ quote .Release.Namespace }}
---
# The members wait for the secret that this job creates. The template of a job is immutable, so the
# name contains its hash.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ include "fated.certificates" . | sha256sum | trunc 8 }}
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template: {{- include "fated.certificates" . | nindent 4 }}
---
# Certificates are valid for two years. Members load renewed ones without a restart.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 52 }}
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  schedule: "@monthly"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template: {{- include "fated.certificates" . | nindent 8 }}
{{- end }}
