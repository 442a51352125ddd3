# Runs the member as root, because kubeadm creates the data directory and the keys for root only.
# The image has another default user.
apiVersion: v1
kind: Pod
spec:
  securityContext:
    runAsUser: 0
    runAsGroup: 0
  containers:
    - name: etcd
      # Allows a day. kubeadm's four minutes would interrupt the verification of a large store or
      # the transfer of a snapshot, and both begin again after a restart.
      startupProbe:
        failureThreshold: 8640
      # Allows half an hour. A member does not respond while it reads a whole snapshot from the leader.
      livenessProbe:
        failureThreshold: 180
      # For a continuous backup, enable these lines on every control plane node. The pod can read
      # /etc/kubernetes/pki/etcd, so put the key of `fatedutl backup key` and the credentials there.
      # env:
      #   - {name: ETCD_BACKUP_URL, value: "s3://bucket/path?region=eu-west-1"}
      #   - {name: ETCD_BACKUP_INTERVAL, value: 1h}
      #   - {name: ETCD_BACKUP_RETENTION, value: 72h}
      #   - {name: ETCD_BACKUP_KEY_FILE, value: /etc/kubernetes/pki/etcd/backup.key}
      #   - {name: AWS_SHARED_CREDENTIALS_FILE, value: /etc/kubernetes/pki/etcd/backup-credentials}
