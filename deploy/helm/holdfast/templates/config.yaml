apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
data:
  holdfast.conf: | {{- include "holdfast.conf" . | nindent 4 }}
{{- if not .Values.auth.existingSecret }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace (include "holdfast.fullname" .) | dig "data" "password" "" }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "holdfast.metadata" (list . "") | nindent 2 }}
  annotations:
    # Kept like the volumes, so that a reinstalled release has the same password.
    helm.sh/resource-policy: keep
data:
  password: {{ coalesce (.Values.auth.password | default "" | b64enc) $stored (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
{{- if .Values.auth.users }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list . "-users") | nindent 2 }}
data:
  users.conf: {{ include "holdfast.users" . | b64enc }}
{{- end }}
