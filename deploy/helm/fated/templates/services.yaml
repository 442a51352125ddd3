apiVersion: v1
kind: Service
metadata:
  name: {{ include "fated.name" . }}
  labels: {{- include "fated.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- include "fated.ipFamilies" . | indent 2 }}
  selector: {{- include "fated.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Members must resolve each other's names before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "fated.name" . }}-peers
  labels: {{- include "fated.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  {{- include "fated.ipFamilies" . | indent 2 }}
  publishNotReadyAddresses: true
  selector: {{- include "fated.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
