{{- $values := include "fated.values" . | fromJson }}
{{- $name := include "fated.name" . }}
{{- $backup := $values.continuousBackup }}
{{- $walDir := get ($values.config | default dict) "wal-dir" }}
{{- $envFrom := .Values.extraEnvFrom | default list }}
{{- with $backup.credentialsSecret }}
{{- $envFrom = append $envFrom (dict "secretRef" (dict "name" .)) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # The first member becomes ready only when a majority runs, so all start at once.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "fated.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "fated.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: fated
        # Members read their settings at startup. This hash restarts them when the settings change.
        fated/config: {{ toJson .Values.config | sha256sum | trunc 16 | quote }}
        {{- if and .Values.tls.enabled $values.tls.restrictPeers (ne .Values.tls.source "secret") }}
        fated/restrict-peers: "true"
        {{- end }}
        {{- if $backup.url }}
        fated/backup: {{ toJson $backup | sha256sum | trunc 16 | quote }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      {{- with $values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      {{- include "fated.pod" . | nindent 6 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: {{ .Values.whenNodesAreShort }}
          labelSelector:
            matchLabels: {{- include "fated.selector" . | nindent 14 }}
        {{- if $values.zoneSpread.enabled }}
        - maxSkew: 1
          topologyKey: {{ $values.zoneSpread.topologyKey }}
          whenUnsatisfiable: {{ $values.zoneSpread.whenUnsatisfiable }}
          labelSelector:
            matchLabels: {{- include "fated.selector" . | nindent 14 }}
        {{- end }}
      {{- if or $values.restore.file $values.restore.fromUrl }}
      initContainers:
        - name: restore
          {{- include "fated.container" . | nindent 10 }}
          {{- $url := printf "%s://%s:2380" (include "fated.scheme" .) (include "fated.host" (list . 0)) }}
          command:
            - fatedutl
            - snapshot
            - restore
            {{- if $values.restore.fromUrl }}
            - {{ quote $backup.url }}
            {{- with $values.restore.toTime }}
            - --to-time={{ . }}
            {{- end }}
            {{- with int64 $values.restore.toRevision }}
            - --to-revision={{ . }}
            {{- end }}
            {{- if $backup.encryptionKey.secretName }}
            - --backup-key-file=/backup-key/key
            {{- end }}
            {{- else }}
            - {{ printf "/backups/%s" $values.restore.file | quote }}
            {{- end }}
            - --skip-existing
            - --data-dir=/var/lib/etcd/data
            {{- with $walDir }}
            - {{ printf "--wal-dir=%s" . | quote }}
            {{- end }}
            - --name={{ $name }}-0
            - --initial-cluster={{ $name }}-0={{ $url }}
            - --initial-advertise-peer-urls={{ $url }}
            - --initial-cluster-token={{ .Release.Namespace }}/{{ .Release.Name }}
            {{- with int64 $values.restore.bumpRevision }}
            - --bump-revision={{ . }}
            - --mark-compacted
            {{- end }}
          {{- if $values.restore.fromUrl }}
          {{- with .Values.extraEnv }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- end }}
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            {{- if not $values.restore.fromUrl }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- else if $backup.encryptionKey.secretName }}
            - {name: backup-key, mountPath: /backup-key, readOnly: true}
            {{- end }}
            {{- if and .Values.extraVolumeMounts (or $values.restore.fromUrl $walDir) }}
            {{- toYaml .Values.extraVolumeMounts | nindent 12 }}
            {{- end }}
      {{- else if $values.scaling.automatic }}
      # This runs once for each pod and not at restarts of its member, so a member that was just removed does not
      # join again before its pod is deleted.
      initContainers:
        - name: discard-data
          {{- include "fated.container" . | nindent 10 }}
          command: [fatedctl, member, discard-data, --name=$(POD_NAME), /var/lib/etcd/data
            {{- with $walDir }}, {{ printf "--wal-dir=%s" . | quote }}{{ end }}]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "fated.clientEnv" (dict "root" . "endpoints" (include "fated.clientUrl" .)) | nindent 12 }}
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            {{- if .Values.tls.enabled }}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            {{- end }}
            {{- if and .Values.extraVolumeMounts $walDir }}
            {{- toYaml .Values.extraVolumeMounts | nindent 12 }}
            {{- end }}
      {{- end }}
      containers:
        - name: fated
          {{- include "fated.container" . | nindent 10 }}
          command: [fated, --config-file=/etc/fated/fated.yaml]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # For `kubectl exec {{ $name }}-0 -- fatedctl`.
            {{- $local := printf "%s://localhost:2379" (include "fated.scheme" .) }}
            {{- include "fated.clientEnv" (dict "root" . "endpoints" $local) | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Allows a day. A start reads the whole store, and a restart would repeat that.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 17280
          # Allows half an hour. A member does not respond while it reads a whole snapshot from the leader.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 180
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 3
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: config, mountPath: /etc/fated/fated.yaml, subPathExpr: $(POD_NAME).yaml, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            {{- end }}
            {{- if $values.auth.enabled }}
            - {name: passwords, mountPath: /passwords, readOnly: true}
            {{- end }}
            {{- if $backup.encryptionKey.secretName }}
            - {name: backup-key, mountPath: /backup-key, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- if .Values.tls.enabled }}
        {{- include "fated.certificatesVolume" (dict "root" . "kinds" (list "server" "peer" "client")) | nindent 8 }}
        {{- end }}
        {{- if $values.auth.enabled }}
        - name: passwords
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ quote $values.auth.rootPassword.secretName }}
                  items: [{key: {{ quote $values.auth.rootPassword.key }}, path: root}]
        {{- end }}
        {{- if $backup.encryptionKey.secretName }}
        - name: backup-key
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ quote $backup.encryptionKey.secretName }}
                  items: [{key: {{ quote $backup.encryptionKey.key }}, path: key}]
        {{- end }}
        {{- if $values.restore.file }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ $values.restore.claimName | default (include "fated.backupClaim" .) | quote }}
            readOnly: true
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  # These are immutable, so they have no labels with the version of the chart. Kubernetes adds the type if it is
  # missing, which Argo CD shows as a difference with server-side apply.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: {{- toYaml .Values.persistence.accessModes | nindent 10 }}
        {{- with .Values.persistence.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
