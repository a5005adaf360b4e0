# Only for pods without the annotation holdfast/config, which mount it until they are updated.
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
{{- $users := print (include "holdfast.fullname" .) "-users" }}
{{- if has $users (list .Values.auth.existingUsersSecret .Values.auth.existingSecret) }}
{{- if .Values.auth.users }}
  {{- fail (printf "auth.users is stored in the Secret %s: give your own Secret another name" $users) }}
{{- end }}
{{- else }}
{{- /* It also exists without users, because pods of the previous revision may still mount it. */}}
---
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list . "-users") | nindent 2 }}
data:
  users.conf: {{ include "holdfast.users" . | default "# No users.\n" | b64enc }}
{{- end }}
