{{/* Parts that the pods of members and jobs share. */}}

{{/* Settings of every container. */}}
{{- define "fated.container" -}}
image: {{ include "fated.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- include "fated.confined" . | nindent 2 }}
{{- end }}

{{/* Variables with which fatedctl connects, as root if authentication is enabled. Takes a dictionary: `root`,
`endpoints`, and `optional` if the secret may not exist yet. */}}
{{- define "fated.clientEnv" -}}
{{- $auth := (include "fated.values" .root | fromJson).auth -}}
- {name: ETCDCTL_ENDPOINTS, value: {{ quote .endpoints }}}
{{- if .root.Values.tls.enabled }}
- {name: ETCDCTL_CACERT, value: /certificates/ca.crt}
- {name: ETCDCTL_CERT, value: /certificates/client.crt}
- {name: ETCDCTL_KEY, value: /certificates/client.key}
{{- end }}
{{- if $auth.enabled }}
- {name: ETCDCTL_USER, value: root}
- name: ETCDCTL_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ quote $auth.rootPassword.secretName }}
      key: {{ quote $auth.rootPassword.key }}
      {{- if .optional }}
      optional: true
      {{- end }}
{{- end }}
{{- end }}

{{/* Volume with the CA's certificate and some key pairs, but never the CA's key. Takes a dictionary: `root`,
`kinds` of key pairs, and `optional` if the secrets may not exist yet. */}}
{{- define "fated.certificatesVolume" -}}
- name: certificates
  projected:
    # Readable for the group, which is the group of the members' user.
    defaultMode: 0440
    sources:
      {{- if eq .root.Values.tls.source "cert-manager" }}
      {{- range $kind := .kinds }}
      - secret:
          name: {{ include "fated.name" $.root }}-{{ $kind }}
          {{- if $.optional }}
          optional: true
          {{- end }}
          items:
            - {key: tls.crt, path: {{ $kind }}.crt}
            - {key: tls.key, path: {{ $kind }}.key}
            {{- if eq $kind (first $.kinds) }}
            - {key: ca.crt, path: ca.crt}
            {{- end }}
      {{- end }}
      {{- else }}
      - secret:
          name: {{ include "fated.secret" .root }}
          {{- if .optional }}
          optional: true
          {{- end }}
          items:
            - {key: ca.crt, path: ca.crt}
            {{- range .kinds }}
            - {key: {{ . }}.crt, path: {{ . }}.crt}
            - {key: {{ . }}.key, path: {{ . }}.key}
            {{- end }}
      {{- end }}
{{- end }}

{{/* Settings of every pod. */}}
{{- define "fated.pod" -}}
securityContext: {{- include "fated.unprivileged" . | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Labels of the pods of jobs that connect to the members. No service selects them. */}}
{{- define "fated.jobSelector" -}}
app.kubernetes.io/name: fated-jobs
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Template of a pod that runs fatedctl. Takes the dictionary of `fated.clientEnv`, with the list `arguments`, and
optionally the lists `volumes` and `mounts`. */}}
{{- define "fated.clientPod" -}}
{{- $jobs := (include "fated.values" .root | fromJson).jobs }}
{{- $volumes := .volumes | default list }}
{{- $mounts := .mounts | default list }}
{{- if .root.Values.tls.enabled }}
{{- $certificates := include "fated.certificatesVolume" (dict "root" .root "kinds" (list "client") "optional" .optional) }}
{{- $volumes = concat $volumes (fromYamlArray $certificates) }}
{{- $mounts = append $mounts (dict "name" "certificates" "mountPath" "/certificates" "readOnly" true) }}
{{- end -}}
metadata:
  labels: {{- include "fated.jobSelector" .root | nindent 4 }}
  {{- with $jobs.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  # The pod of a failed job remains, with its log.
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "fated.pod" .root | nindent 2 }}
  containers:
    - name: fatedctl
      {{- include "fated.container" .root | nindent 6 }}
      command: {{- prepend .arguments "fatedctl" | toYaml | nindent 8 }}
      env: {{- include "fated.clientEnv" . | nindent 8 }}
      {{- with $jobs.resources }}
      resources: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $mounts }}
      volumeMounts: {{- toYaml . | nindent 8 }}
      {{- end }}
  {{- with $volumes }}
  volumes: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/* Template of the pod that creates certificates. */}}
{{- define "fated.certificates" -}}
{{- $jobs := (include "fated.values" . | fromJson).jobs -}}
metadata:
  labels:
    app.kubernetes.io/name: fated-certificates
    app.kubernetes.io/instance: {{ .Release.Name }}
  {{- with $jobs.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  restartPolicy: OnFailure
  serviceAccountName: {{ include "fated.name" . }}-certificates
  {{- include "fated.pod" . | nindent 2 }}
  containers:
    - name: fatedutl
      {{- include "fated.container" . | nindent 6 }}
      command:
        - fatedutl
        - certificates
        - --dir=/certificates
        - --secret={{ include "fated.secret" . }}
        {{- range include "fated.hosts" . | fromJsonArray }}
        - {{ . | quote }}
        {{- end }}
      {{- with $jobs.resources }}
      resources: {{- toYaml . | nindent 8 }}
      {{- end }}
      volumeMounts:
        - {name: certificates, mountPath: /certificates}
  volumes:
    - name: certificates
      emptyDir: {medium: Memory}
{{- end }}
