{{- define "fated.name" -}}
{{- if contains "fated" .Release.Name }}{{ .Release.Name | trunc 40 | trimSuffix "-" }}{{ else }}{{ printf "%s-fated" (.Release.Name | trunc 34 | trimSuffix "-") }}{{ end }}
{{- end }}

{{- define "fated.selector" -}}
app.kubernetes.io/name: fated
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "fated.labels" -}}
{{ include "fated.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end }}

{{- define "fated.image" -}}
{{- if .Values.image.digest }}
{{- printf "%s@%s" .Values.image.repository .Values.image.digest }}
{{- else }}
{{- printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}
{{- end }}

{{- define "fated.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{/* Domain in which each member has its own name, for connections between members. */}}
{{- define "fated.peers" -}}
{{ printf "%s-peers.%s.svc.%s" (include "fated.name" .) .Release.Namespace .Values.clusterDomain }}
{{- end }}

{{/* Name of the service for clients. */}}
{{- define "fated.clients" -}}
{{ printf "%s.%s.svc.%s" (include "fated.name" .) .Release.Namespace .Values.clusterDomain }}
{{- end }}

{{/* All host names and addresses of the certificates, as JSON. */}}
{{- define "fated.hosts" -}}
{{- $name := include "fated.name" . }}
{{- $hosts := list (printf "*.%s" (include "fated.peers" .)) (include "fated.clients" .) (printf "%s.%s.svc" $name .Release.Namespace) (printf "%s.%s" $name .Release.Namespace) $name }}
{{- concat $hosts (.Values.tls.hosts | default list) | uniq | toJson }}
{{- end }}

{{- define "fated.secret" -}}
{{ .Values.tls.secretName | default (printf "%s-certificates" (include "fated.name" .)) }}
{{- end }}

{{/* Security context that restricts containers to the necessary privileges. */}}
{{- define "fated.confined" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{- define "fated.unprivileged" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{/* The values, completed by those that a release of an earlier chart lacks, as JSON. */}}
{{- define "fated.values" -}}
{{- $values := mergeOverwrite (.Files.Get "added-values.yaml" | fromYaml) (deepCopy .Values) }}
{{- /* The image of the first release lacks the commands for automatic scaling, and rejects compaction by size. */}}
{{- if and (eq .Values.image.tag "0.1.0") (ne .Chart.AppVersion "0.1.0") (not .Values.image.digest) }}
{{- $_ := set $values.scaling "automatic" false }}
{{- $_ := set $values.tls "restrictPeers" false }}
{{- if eq (get ($values.config | default dict) "auto-compaction-mode") "periodic,size" }}
{{- $_ := set $values.config "auto-compaction-mode" "periodic" }}
{{- end }}
{{- end }}
{{- toJson $values }}
{{- end }}

{{/* Host name of a member. Takes a list of the root context and the member's number. */}}
{{- define "fated.host" -}}
{{ printf "%s-%d.%s" (include "fated.name" (first .)) (last .) (include "fated.peers" (first .)) }}
{{- end }}

{{- define "fated.clientUrl" -}}
{{ printf "%s://%s:2379" (include "fated.scheme" .) (include "fated.clients" .) }}
{{- end }}

{{- define "fated.backupClaim" -}}
{{ (include "fated.values" . | fromJson).backup.existingClaim | default (printf "%s-backups" (include "fated.name" .)) }}
{{- end }}

{{/* Address families of a service. */}}
{{- define "fated.ipFamilies" -}}
{{- with .Values.service.ipFamilyPolicy }}
ipFamilyPolicy: {{ . }}
{{- end }}
{{- with .Values.service.ipFamilies }}
ipFamilies: {{ toJson . }}
{{- end }}
{{- end }}
