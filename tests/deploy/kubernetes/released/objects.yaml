# Chart 0.1.0 as the release fated in the namespace blue, with replicas=4.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: fated
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: fated
      app.kubernetes.io/instance: fated
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: fated-certificates
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: fated
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
data:
  fated-0.yaml: |
    name: fated-0
    data-dir: /var/lib/etcd/data
    initial-cluster: fated-0=https://fated-0.fated-peers.blue.svc.cluster.local:2380,fated-1=https://fated-1.fated-peers.blue.svc.cluster.local:2380,fated-2=https://fated-2.fated-peers.blue.svc.cluster.local:2380
    initial-cluster-token: blue/fated
    listen-peer-urls: https://0.0.0.0:2380
    initial-advertise-peer-urls: https://fated-0.fated-peers.blue.svc.cluster.local:2380
    listen-client-urls: https://0.0.0.0:2379
    advertise-client-urls: https://fated-0.fated-peers.blue.svc.cluster.local:2379
    listen-metrics-urls: http://0.0.0.0:2381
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
    auto-compaction-mode: periodic
    auto-compaction-retention: 1h
  fated-1.yaml: |
    name: fated-1
    data-dir: /var/lib/etcd/data
    initial-cluster: fated-0=https://fated-0.fated-peers.blue.svc.cluster.local:2380,fated-1=https://fated-1.fated-peers.blue.svc.cluster.local:2380,fated-2=https://fated-2.fated-peers.blue.svc.cluster.local:2380
    initial-cluster-token: blue/fated
    listen-peer-urls: https://0.0.0.0:2380
    initial-advertise-peer-urls: https://fated-1.fated-peers.blue.svc.cluster.local:2380
    listen-client-urls: https://0.0.0.0:2379
    advertise-client-urls: https://fated-1.fated-peers.blue.svc.cluster.local:2379
    listen-metrics-urls: http://0.0.0.0:2381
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
    auto-compaction-mode: periodic
    auto-compaction-retention: 1h
  fated-2.yaml: |
    name: fated-2
    data-dir: /var/lib/etcd/data
    initial-cluster: fated-0=https://fated-0.fated-peers.blue.svc.cluster.local:2380,fated-1=https://fated-1.fated-peers.blue.svc.cluster.local:2380,fated-2=https://fated-2.fated-peers.blue.svc.cluster.local:2380
    initial-cluster-token: blue/fated
    listen-peer-urls: https://0.0.0.0:2380
    initial-advertise-peer-urls: https://fated-2.fated-peers.blue.svc.cluster.local:2380
    listen-client-urls: https://0.0.0.0:2379
    advertise-client-urls: https://fated-2.fated-peers.blue.svc.cluster.local:2379
    listen-metrics-urls: http://0.0.0.0:2381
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
    auto-compaction-mode: periodic
    auto-compaction-retention: 1h
  fated-3.yaml: |
    name: fated-3
    data-dir: /var/lib/etcd/data
    join: https://fated.blue.svc.cluster.local:2379
    listen-peer-urls: https://0.0.0.0:2380
    initial-advertise-peer-urls: https://fated-3.fated-peers.blue.svc.cluster.local:2380
    listen-client-urls: https://0.0.0.0:2379
    advertise-client-urls: https://fated-3.fated-peers.blue.svc.cluster.local:2379
    listen-metrics-urls: http://0.0.0.0:2381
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
    auto-compaction-mode: periodic
    auto-compaction-retention: 1h
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: fated-certificates
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [fated-certificates]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: fated-certificates
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: fated-certificates
subjects:
  - kind: ServiceAccount
    name: fated-certificates
    namespace: blue
---
apiVersion: v1
kind: Service
metadata:
  name: fated
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  name: fated-peers
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: fated
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
spec:
  replicas: 4
  serviceName: fated-peers
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: fated
      app.kubernetes.io/instance: fated
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fated
        app.kubernetes.io/instance: fated
      annotations:
        fated/config: 8f0ee9da48fa38a8
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: fated
              app.kubernetes.io/instance: fated
      containers:
        - name: fated
          image: fated:0.1.0
          imagePullPolicy: IfNotPresent
          command: [fated, --config-file=/etc/fated/fated.yaml]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: ETCDCTL_ENDPOINTS, value: "https://localhost:2379"}
            - {name: ETCDCTL_CACERT, value: /certificates/ca.crt}
            - {name: ETCDCTL_CERT, value: /certificates/client.crt}
            - {name: ETCDCTL_KEY, value: /certificates/client.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 3
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 512Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: config, mountPath: /etc/fated/fated.yaml, subPathExpr: $(POD_NAME).yaml, readOnly: true}
            - {name: certificates, mountPath: /certificates, readOnly: true}
      volumes:
        - name: config
          configMap: {name: fated}
        - name: certificates
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: fated-certificates
                  items:
                    - {key: ca.crt, path: ca.crt}
                    - {key: server.crt, path: server.crt}
                    - {key: server.key, path: server.key}
                    - {key: peer.crt, path: peer.crt}
                    - {key: peer.key, path: peer.key}
                    - {key: client.crt, path: client.crt}
                    - {key: client.key, path: client.key}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 8Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: fated-certificates-1
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
spec:
  backoffLimit: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fated-certificates
        app.kubernetes.io/instance: fated
    spec:
      restartPolicy: OnFailure
      serviceAccountName: fated-certificates
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: fatedutl
          image: fated:0.1.0
          imagePullPolicy: IfNotPresent
          command:
            - fatedutl
            - certificates
            - --dir=/certificates
            - --secret=fated-certificates
            - "*.fated-peers.blue.svc.cluster.local"
            - "fated.blue.svc.cluster.local"
            - "fated.blue.svc"
            - "fated.blue"
            - "fated"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: certificates, mountPath: /certificates}
      volumes:
        - name: certificates
          emptyDir: {medium: Memory}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: fated-certificates
  labels:
    app.kubernetes.io/name: fated
    app.kubernetes.io/instance: fated
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: fated-0.1.0
spec:
  schedule: "@monthly"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels:
            app.kubernetes.io/name: fated-certificates
            app.kubernetes.io/instance: fated
        spec:
          restartPolicy: OnFailure
          serviceAccountName: fated-certificates
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: fatedutl
              image: fated:0.1.0
              imagePullPolicy: IfNotPresent
              command:
                - fatedutl
                - certificates
                - --dir=/certificates
                - --secret=fated-certificates
                - "*.fated-peers.blue.svc.cluster.local"
                - "fated.blue.svc.cluster.local"
                - "fated.blue.svc"
                - "fated.blue"
                - "fated"
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - {name: certificates, mountPath: /certificates}
          volumes:
            - name: certificates
              emptyDir: {medium: Memory}
