# Any ready pod serves clients, because nodes forward commands to the primary.
apiVersion: v1
kind: Service
metadata:
  {{- include "holdfast.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    {{- include "holdfast.selector" . | nindent 4 }}
    app.kubernetes.io/component: server
  ports:
    - {name: tcp-client, port: {{ .Values.service.port }}, targetPort: tcp-client}
{{- if .Values.sentinel.enabled }}
---
# Always internal, because Sentinel replies contain the addresses of pods.
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" (list . "-sentinel") | nindent 2 }}
spec:
  selector:
    {{- include "holdfast.selector" . | nindent 4 }}
    app.kubernetes.io/component: server
  ports:
    - {name: tcp-sentinel, port: 26379, targetPort: tcp-sentinel}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" (list . "-headless" (dict "app.kubernetes.io/component" "headless")) | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "holdfast.selector" . | nindent 4 }}
    app.kubernetes.io/component: server
  ports:
    - {name: tcp-client, port: 6379}
    - {name: tcp-bus, port: 16379}
    - {name: metrics, port: 9121}
