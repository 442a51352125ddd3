{{- $policy := (include "fated.values" . | fromJson).networkPolicy }}
{{- if $policy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "fated.name" . }}
  labels: {{- include "fated.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "fated.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # A member joins through the client port.
    - ports: [{port: 2379, protocol: TCP}, {port: 2380, protocol: TCP}]
      from:
        - podSelector:
            matchLabels: {{- include "fated.selector" . | nindent 14 }}
    - ports: [{port: 2379, protocol: TCP}]
      from:
        - podSelector:
            matchLabels: {{- include "fated.jobSelector" . | nindent 14 }}
        {{- with $policy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- /* A rule without sources would allow all of them. */}}
    {{- with $policy.metrics }}
    - ports: [{port: 2381, protocol: TCP}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
