# The default values of chart 0.1.0.
image:
  repository: fated
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicas: 3

initialMembers: 3

replaced: []

config:
  auto-compaction-mode: periodic
  auto-compaction-retention: 1h

tls:
  enabled: true
  source: job
  secretName: ""
  certManager:
    issuerRef: {}
  hosts: []

persistence:
  size: 8Gi
  storageClassName: ""
  accessModes: [ReadWriteOnce]

service:
  type: ClusterIP
  annotations: {}

resources:
  requests:
    cpu: 250m
    memory: 512Mi
  limits:
    memory: 2Gi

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
whenNodesAreShort: ScheduleAnyway
