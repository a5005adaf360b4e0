{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 6379}, {port: 16379}, {port: 26379}]
      from:
        - podSelector:
            matchLabels: {{- include "holdfast.selector" . | nindent 14 }}
    - ports: [{port: 6379}, {port: 26379}]
      {{- with .Values.networkPolicy.clients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with .Values.networkPolicy.proxies }}
    - ports: [{port: 6379}, {port: 16379}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    - ports: [{port: 9121}]
      {{- with .Values.networkPolicy.monitoring }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
