{{- if and .Values.tls.enabled (eq .Values.tls.source "cert-manager") }}
{{- $name := include "fated.name" . }}
{{- $address := `^[0-9.]+$|:` }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
{{- if not $issuer }}
{{- $issuer = dict "name" (printf "%s-ca" $name) "kind" "Issuer" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-own
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}-ca
  secretName: {{ $name }}-ca
  duration: 87600h
  # With a new key, the renewed CA would not verify the certificates in use.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-own, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
{{- range $kind := list "server" "peer" "client" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $kind }}
  labels: {{- include "fated.labels" $ | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $kind }}
  duration: 2160h
  subject:
    organizations: [fated]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  {{- if eq $kind "client" }}
  # cert-manager requires a name. No server uses this one.
  dnsNames: [client]
  usages: [digital signature, client auth]
  {{- else }}
  dnsNames:
    - localhost
    {{- range include "fated.hosts" $ | fromJsonArray }}
    {{- if not (regexMatch $address .) }}
    - {{ . | quote }}
    {{- end }}
    {{- end }}
  ipAddresses:
    - 127.0.0.1
    - "::1"
    {{- range include "fated.hosts" $ | fromJsonArray }}
    {{- if regexMatch $address . }}
    - {{ . | quote }}
    {{- end }}
    {{- end }}
  usages: [digital signature, key encipherment, server auth, client auth]
  {{- end }}
  issuerRef: {{- toYaml $issuer | nindent 4 }}
{{- end }}
{{- end }}
