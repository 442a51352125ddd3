# Image built with deploy/Dockerfile. An empty tag selects the version of fated that the chart is for.
image:
  repository: fated
  tag: ""
  # For example sha256:0123...; takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Number of members. 0 stops all members and keeps their data.
replicas: 3

scaling:
  # Whether the chart removes members from the cluster before their pods are deleted, and lets them join again
  # on their old volumes. If false, run `fatedctl member remove ID` before you reduce `replicas`.
  automatic: true

# Only without automatic scaling: number of members that create the cluster. Do not change it after the
# installation.
initialMembers: 3

# Only without automatic scaling: numbers of initial members that were removed from the cluster and must join it.
replaced: []

# Settings of all members, with the keys of etcd's configuration file.
config:
  auto-compaction-mode: periodic,size
  auto-compaction-retention: 1h

# Additions to the members' container and pod, in the form of Kubernetes. Members ignore ETCD_ variables, because
# they read a configuration file: use `config` for settings.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

auth:
  # Whether a job enables authentication, and creates and updates users and roles after each upgrade. Setting
  # this to false later does not disable authentication.
  enabled: false
  # Existing secret with the password of root. To change the password, keep the old one under previous-KEY.
  rootPassword:
    secretName: ""
    key: password
  # Permissions by role, for example
  #   app: [{access: readwrite, prefix: /app/}, {access: read, key: /a}, {access: read, key: /b, rangeEnd: /d}]
  roles: {}
  # Users by name, for example
  #   app: {secretName: app, key: password, roles: [app]}
  #   name-in-certificate: {noPassword: true, roles: [app]}
  users: {}
  # Whether the job deletes users and roles that are not listed here.
  prune: false

backup:
  # Whether a job saves snapshots to a volume. `helm uninstall` and Argo CD keep that volume.
  enabled: false
  schedule: "0 */6 * * *"
  # For example Europe/Paris. If empty, the time zone of Kubernetes's controller manager.
  timeZone: ""
  # Number of snapshots to keep. The volume needs space for one more.
  keep: 8
  # If empty, the chart creates a claim with the following settings.
  existingClaim: ""
  size: 20Gi
  storageClassName: ""
  accessModes: [ReadWriteOnce]

continuousBackup:
  # Location to which the members upload every change, for example s3://bucket/path?region=eu-west-1. If empty,
  # there is no such backup. See docs/backup.md.
  url: ""
  # Time between two full snapshots, and time for which each moment remains restorable.
  interval: 1h
  retention: 72h
  # Existing secret whose keys are the provider's variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  credentialsSecret: ""
  # Existing secret with a file of `fatedutl backup key`. If empty, the backup is not encrypted.
  encryptionKey:
    secretName: ""
    key: key

# Existing service account of the members, for workload identity. If empty, the default one of the namespace.
serviceAccountName: ""

restore:
  # Whether the first member creates its data from `continuousBackup.url` if its volume is empty. Requires
  # `replicas: 1`.
  fromUrl: false
  # Moment of that backup, for example 2026-01-31T08:00:00Z, or a revision. By default the newest one.
  toTime: ""
  toRevision: 0
  # Snapshot from which the first member creates its data if its volume is empty, for example latest.db.
  # Requires `replicas: 1`.
  file: ""
  # Claim with that file. If empty, the claim of `backup`.
  claimName: ""
  # Number added to the revision, so that clients that cache keys never observe a lower revision than before.
  bumpRevision: 0

networkPolicy:
  # Whether to restrict connections to the members. Members and the chart's jobs always have access.
  enabled: false
  # Sources that may use the client port and the metrics port, as in `from` of a NetworkPolicy. The default for
  # clients selects all pods of the namespace.
  clients: [{podSelector: {}}]
  metrics: []

tls:
  enabled: true
  # job: a job creates the certificates and renews them once a month.
  # cert-manager: cert-manager issues the certificates.
  # secret: the certificates are in the secret `secretName`, with the file names of `fatedutl certificates`:
  #   kubectl create secret generic NAME --from-file=certificates
  source: job
  secretName: ""
  # Accepts only the certificates of members on the peer port, and not those of clients, which have the same CA.
  # It has no effect with the source `secret`.
  restrictPeers: true
  certManager:
    # Issuer of the certificates, for example {name: ca, kind: ClusterIssuer}. It must be a CA. If empty, the
    # release creates its own CA.
    issuerRef: {}
  # Additional names and addresses for the members' certificates, for clients that do not use the names of
  # the services.
  hosts: []

persistence:
  size: 8Gi
  # If empty, the default storage class of the Kubernetes cluster.
  storageClassName: ""
  accessModes: [ReadWriteOnce]

service:
  type: ClusterIP
  annotations: {}
  # Address families of both services, for example PreferDualStack and [IPv6, IPv4]. If empty, the defaults of the
  # Kubernetes cluster. The first family cannot be changed after the installation.
  ipFamilyPolicy: ""
  ipFamilies: []

# Settings of the pods of all jobs. They also use `nodeSelector` and `tolerations`.
jobs:
  resources: {}
  podAnnotations: {}

resources:
  requests:
    cpu: 250m
    memory: 512Mi
  limits:
    memory: 2Gi

# Creates a ServiceMonitor, with which the Prometheus Operator scrapes the members.
serviceMonitor:
  enabled: false
  interval: 30s
  labels: {}

podDisruptionBudget:
  enabled: true

clusterDomain: cluster.local
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# Scheduling if there are fewer nodes than members. ScheduleAnyway places two members on one node, and both
# fail with it. With DoNotSchedule a member waits for a node of its own.
whenNodesAreShort: ScheduleAnyway

zoneSpread:
  # Whether to spread the members evenly over zones. All nodes must have the label `topologyKey`.
  enabled: false
  topologyKey: topology.kubernetes.io/zone
  # A volume keeps its member in its first zone, so by default a member waits for a node in the right zone.
  whenUnsatisfiable: DoNotSchedule
