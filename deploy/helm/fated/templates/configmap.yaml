{{- /* One configuration file for each member, mounted by the name of the pod, because the image has no shell that
could write it. With automatic scaling, every member creates the cluster or joins the running one. A member with data
ignores these settings. */}}
{{- $values := include "fated.values" . | fromJson }}
{{- $name := include "fated.name" . }}
{{- $scheme := include "fated.scheme" . }}
{{- $founders := max .Values.replicas 1 }}
{{- $replaced := list }}
{{- if not $values.scaling.automatic }}
{{- $founders = int .Values.initialMembers }}
{{- range .Values.replaced }}
{{- $replaced = append $replaced (int .) }}
{{- end }}
{{- end }}
{{- $initial := list }}
{{- range $number := until (int $founders) }}
{{- $initial = append $initial (printf "%s-%d=%s://%s:2380" $name $number $scheme (include "fated.host" (list $ $number))) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
data:
{{- range $number := until (int (max .Values.replicas $founders)) }}
  {{ $name }}-{{ $number }}.yaml: |
    name: {{ $name }}-{{ $number }}
    data-dir: /var/lib/etcd/data
    {{- if or (ge $number (int $founders)) (has $number $replaced) }}
    join: {{ include "fated.clientUrl" $ }}
    {{- else }}
    initial-cluster: {{ join "," $initial }}
    {{- if not (hasKey ($values.config | default dict) "initial-cluster-token") }}
    initial-cluster-token: {{ $.Release.Namespace }}/{{ $.Release.Name }}
    {{- end }}
    {{- end }}
    {{- if $values.scaling.automatic }}
    join-fallback: {{ include "fated.clientUrl" $ }}
    {{- end }}
    {{- if $values.auth.enabled }}
    join-user: root
    join-password-file: /passwords/root
    {{- end }}
    # 0.0.0.0 includes all IPv6 addresses.
    listen-peer-urls: {{ $scheme }}://0.0.0.0:2380
    initial-advertise-peer-urls: {{ $scheme }}://{{ include "fated.host" (list $ $number) }}:2380
    listen-client-urls: {{ $scheme }}://0.0.0.0:2379
    advertise-client-urls: {{ $scheme }}://{{ include "fated.host" (list $ $number) }}:2379
    listen-metrics-urls: http://0.0.0.0:2381
    {{- if $.Values.tls.enabled }}
    client-transport-security:
      client-cert-auth: true
      trusted-ca-file: /certificates/ca.crt
      cert-file: /certificates/server.crt
      key-file: /certificates/server.key
    peer-transport-security:
      client-cert-auth: true
      trusted-ca-file: /certificates/ca.crt
      cert-file: /certificates/peer.crt
      key-file: /certificates/peer.key
      {{- if and $values.tls.restrictPeers (ne $.Values.tls.source "secret") }}
      # Only the certificates of members have this name. The same CA signs those of clients.
      allowed-hostname: [localhost]
      {{- end }}
    {{- end }}
    {{- if $values.continuousBackup.url }}
    backup-url: {{ quote $values.continuousBackup.url }}
    backup-interval: {{ quote $values.continuousBackup.interval }}
    backup-retention: {{ quote $values.continuousBackup.retention }}
    {{- if $values.continuousBackup.encryptionKey.secretName }}
    backup-key-file: /backup-key/key
    {{- end }}
    {{- end }}
    {{- with $values.config }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
