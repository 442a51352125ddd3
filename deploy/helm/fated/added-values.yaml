# Defaults of the values that chart 0.1.0 does not have. `helm upgrade --reuse-values` replaces values.yaml with
# the values of the installed chart, so the templates read these as well. They equal those of values.yaml, except
# that such an installation keeps its manual scaling.
scaling: {automatic: false}
auth:
  enabled: false
  rootPassword: {secretName: "", key: password}
  roles: {}
  users: {}
  prune: false
backup:
  enabled: false
  schedule: "0 */6 * * *"
  timeZone: ""
  keep: 8
  existingClaim: ""
  size: 20Gi
  storageClassName: ""
  accessModes: [ReadWriteOnce]
continuousBackup:
  url: ""
  interval: 1h
  retention: 72h
  credentialsSecret: ""
  encryptionKey: {secretName: "", key: key}
serviceAccountName: ""
restore: {fromUrl: false, toTime: "", toRevision: 0, file: "", claimName: "", bumpRevision: 0}
networkPolicy: {enabled: false, clients: [{podSelector: {}}], metrics: []}
jobs: {resources: {}, podAnnotations: {}}
zoneSpread: {enabled: false, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}
