{{- /* Rejects settings that would fail later or cause damage. */}}
{{- if and .Values.tls.enabled (eq .Values.tls.source "secret") (not .Values.tls.secretName) }}
{{- fail "tls.source is secret: name it in tls.secretName" }}
{{- end }}
{{- range $key, $_ := .Values.config }}
{{- if has $key (list "name" "data-dir" "join" "join-fallback" "initial-cluster" "initial-cluster-state" "initial-advertise-peer-urls" "advertise-client-urls" "listen-peer-urls" "listen-client-urls" "listen-metrics-urls" "client-transport-security" "peer-transport-security") }}
{{- fail (printf "config.%s is set by the chart; remove it" $key) }}
{{- end }}
{{- end }}
{{- $values := include "fated.values" . | fromJson }}
{{- range .Values.extraEnv }}
{{- if hasPrefix "ETCD_" (.name | default "") }}
{{- fail (printf "extraEnv: %s has no effect, because the members read a configuration file; use config" .name) }}
{{- end }}
{{- end }}
{{- if and $values.restore.file (gt (int .Values.replicas) 1) }}
{{- fail "restore.file requires replicas=1; add the other members after the restore" }}
{{- end }}
{{- if and $values.restore.file (not $values.scaling.automatic) }}
{{- fail "restore.file requires scaling.automatic=true, with which the other members join the restored one" }}
{{- end }}
{{- with $values.restore }}
{{- if and .fromUrl (or .file (not $values.continuousBackup.url)) }}
{{- fail "restore.fromUrl requires continuousBackup.url, and no restore.file" }}
{{- end }}
{{- if and .fromUrl (or (gt (int $.Values.replicas) 1) (not $values.scaling.automatic)) }}
{{- fail "restore.fromUrl requires replicas=1 and scaling.automatic=true; add the other members after the restore" }}
{{- end }}
{{- if and (or .toTime .toRevision) (or (not .fromUrl) (and .toTime .toRevision)) }}
{{- fail "restore.toTime and restore.toRevision require restore.fromUrl=true, and exclude each other" }}
{{- end }}
{{- end }}
{{- with $values.continuousBackup }}
{{- if and (not .url) (or .credentialsSecret .encryptionKey.secretName) }}
{{- fail "the secrets of continuousBackup have no effect without continuousBackup.url" }}
{{- end }}
{{- range $key, $_ := $.Values.config }}
{{- if and $values.continuousBackup.url (hasPrefix "backup-" $key) }}
{{- fail (printf "config.%s is set by continuousBackup; remove it" $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- with $values.auth }}
{{- if and .enabled (not .rootPassword.secretName) }}
{{- fail "auth.enabled requires a secret with the password of root; name it in auth.rootPassword.secretName" }}
{{- end }}
{{- range $key, $_ := $.Values.config }}
{{- if and $values.auth.enabled (has $key (list "join-user" "join-password-file")) }}
{{- fail (printf "config.%s is set by auth; remove it" $key) }}
{{- end }}
{{- end }}
{{- if and (not .enabled) (or .users .roles) }}
{{- fail "auth.users and auth.roles have no effect without authentication; set auth.enabled=true" }}
{{- end }}
{{- if or (hasKey .users "root") (hasKey .roles "root") }}
{{- fail "the chart creates the user and the role root; remove root from auth.users and auth.roles" }}
{{- end }}
{{- range $user, $about := .users }}
{{- if eq (empty $about.secretName) (empty $about.noPassword) }}
{{- fail (printf "auth.users.%s needs either secretName or noPassword=true" $user) }}
{{- end }}
{{- range $about.roles }}
{{- if not (or (eq . "root") (hasKey $values.auth.roles .)) }}
{{- fail (printf "auth.users.%s has the unknown role %s; add it to auth.roles" $user .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
