{{- /* The rules that values.schema.json cannot express, or not with a clear message. */}}
{{- $name := include "holdfast.fullname" . }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,42}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q must start with a letter and have at most 44 lowercase letters, digits or hyphens: set fullnameOverride" $name) }}
{{- end }}
{{- with .Values }}
{{- if and .shards (ne .mode "cluster") }}
  {{- fail "shards needs mode=cluster" }}
{{- else if and .sentinel.enabled (ne .mode "server") }}
  {{- fail "sentinel.enabled needs mode=server" }}
{{- else if and .tls.enabled (not .tls.existingSecret) }}
  {{- fail "tls.enabled needs tls.existingSecret" }}
{{- else if and .tls.existingSecret (not .tls.enabled) }}
  {{- fail "tls.existingSecret needs tls.enabled=true" }}
{{- else if and .auth.password .auth.existingSecret }}
  {{- fail "set auth.password or auth.existingSecret, but not both" }}
{{- else if hasKey .auth.users "default" }}
  {{- fail "auth.users cannot change the default user, which the nodes use: set auth.password" }}
{{- else if gt (get .config "durability-min-voters" | int) (int .replicas) }}
  {{- fail "config.durability-min-voters cannot exceed replicas" }}
{{- else if lt (sub .terminationGracePeriodSeconds .preStopSeconds) 5 }}
  {{- fail "terminationGracePeriodSeconds must exceed preStopSeconds by 5, so that a primary can hand over" }}
{{- end }}
{{- end }}

{{- $managed := list
  "dir|daemonize|durability|durable-nodes|witness(-nodes)?|(replica|slave)of|user|aclfile"
  "((cluster|metrics|sentinel|tls)-)?port|cluster-(enabled|name|announce-(ip|hostname))"
  "(requirepass|(primary|master)(auth|user))(-file)?|tls-(cluster|replication|(cert|key|ca-cert)-file)"
}}
{{- range keys .Values.config }}
{{- if regexMatch (printf "^(%s)$" (join "|" $managed)) . }}
  {{- fail (printf "config.%s is managed by the chart: see values.yaml for the supported settings" .) }}
{{- end }}
{{- end }}

{{- $fixed := set (pick .Values "mode" "replicas" "witness" "clusterDomain") "tls.enabled" .Values.tls.enabled }}
{{- range $key, $old := (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-fixed")).data }}
{{- if ne $old (get $fixed $key | toString) }}
  {{- fail (printf "%s is %s and cannot be changed. If you omitted it, pass your values again. Otherwise install a new release and move the data" $key $old) }}
{{- end }}
{{- end }}
# The values that cannot change. Where `lookup` is unavailable, the API server rejects the change.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "holdfast.metadata" (list . "-fixed") | nindent 2 }}
  annotations:
    argocd.argoproj.io/sync-wave: "-1"
immutable: true
data:
  {{- range $key, $value := $fixed }}
  {{ $key }}: {{ quote $value }}
  {{- end }}
