{{- /* The rules that values.schema.json cannot express, or not with a clear message. */}}
{{- $name := include "holdfast.fullname" . }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,42}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q must start with a letter and have at most 44 lowercase letters, digits or hyphens: set fullnameOverride" $name) }}
{{- end }}
{{- with .Values }}
{{- if and .shards (ne .mode "cluster") }}
  {{- fail "shards needs mode=cluster. In an upgrade, pass all your values again" }}
{{- else if and .sentinel.enabled (ne .mode "server") }}
  {{- fail "sentinel.enabled needs mode=server" }}
{{- else if and .tls.enabled (not .tls.existingSecret) }}
  {{- fail "tls.enabled needs tls.existingSecret" }}
{{- else if and .tls.existingSecret (not .tls.enabled) }}
  {{- fail "tls.existingSecret needs tls.enabled=true" }}
{{- else if and .tls.authClients (not .tls.enabled) }}
  {{- fail "tls.authClients needs tls.enabled=true" }}
{{- else if and (pick .config "tls-auth-clients" "tls-auth-clients-user") (not .tls.enabled) }}
  {{- fail "config.tls-auth-clients and config.tls-auth-clients-user need tls.enabled=true" }}
{{- else if and (hasKey .config "tls-auth-clients") (or .tls.authClients (ne (get .config "tls-auth-clients" | toString | lower) "optional")) }}
  {{- fail "config.tls-auth-clients would override tls.authClients: it can only be optional, with tls.authClients=false" }}
{{- else if and (or .networkPolicy.clients .networkPolicy.monitoring .networkPolicy.proxies) (not .networkPolicy.enabled) }}
  {{- fail "networkPolicy.clients, monitoring and proxies need networkPolicy.enabled=true" }}
{{- else if and .service.loadBalancerSourceRanges (ne .service.type "LoadBalancer") }}
  {{- fail "service.loadBalancerSourceRanges needs service.type=LoadBalancer" }}
{{- else if hasKey .config "sentinel-names" }}
  {{- fail "set sentinel.name instead of config.sentinel-names" }}
{{- else if and .auth.password .auth.existingSecret }}
  {{- fail "set auth.password or auth.existingSecret, but not both" }}
{{- else if hasKey (.auth.users | default dict) "default" }}
  {{- fail "auth.users cannot change the default user, which the nodes use: set auth.password" }}
{{- else if gt (get .config "durability-min-voters" | int) (int .replicas) }}
  {{- fail "config.durability-min-voters cannot exceed replicas" }}
{{- else if regexMatch "@|:[^/]*$" .image.repository }}
  {{- fail "image.repository cannot have a tag or digest: set image.tag or image.digest" }}
{{- else if lt (include "holdfast.bytes" .persistence.size | int64) 1000000000 }}
  {{- fail "persistence.size must be at least 1G, for the log and snapshots: see docs/sizing.md" }}
{{- else if gt (max (.startupProbe).successThreshold (.livenessProbe).successThreshold) 1 }}
  {{- fail "successThreshold must be 1 in startupProbe and livenessProbe" }}
{{- else if lt (sub .terminationGracePeriodSeconds .preStopSeconds) 5 }}
  {{- fail "terminationGracePeriodSeconds must exceed preStopSeconds by 5, so that a primary can hand over" }}
{{- end }}
{{- end }}

{{- $shards := include "holdfast.shards" . | fromYamlArray | len }}
{{- range .Values.maintenance.shards }}
{{- if and $.Values.maintenance.enabled (ge (int .) $shards) }}
  {{- fail (printf "maintenance.shards has %v, but the shards are numbered from 0 to %d" . (sub $shards 1)) }}
{{- end }}
{{- end }}

{{- range $value, $labels := pick .Values "podLabels" "commonLabels" }}
{{- range $label, $_ := pick ($labels | default dict) "app.kubernetes.io/component" "holdfast/shard" }}
  {{- fail (printf "%s cannot set %s, which the chart's selectors use" $value $label) }}
{{- end }}
{{- end }}

{{- range $annotation, $_ := pick (.Values.podAnnotations | default dict) "holdfast/config" "checksum/auth" }}
  {{- fail (printf "podAnnotations cannot set %s, which is managed by the chart" $annotation) }}
{{- end }}

{{- range $directive, $value := pick .Values.config "min-replicas-to-write" "min-slaves-to-write" }}
{{- if not (regexMatch "^(0|[1-9][0-9]{0,8})$" (toString $value)) }}
  {{- fail (printf "config.%s must be a number of replicas" $directive) }}
{{- else if gt (int $value) (sub $.Values.replicas (ternary 3 2 $.Values.witness)) }}
  {{- fail (printf "config.%s would stop writes whenever a data node restarts: lower it" $directive) }}
{{- end }}
{{- end }}

{{- include "holdfast.checkUsers" . }}
{{- include "holdfast.checkRequests" .Values }}
{{- include "holdfast.checkDirectives" . }}
{{- include "holdfast.checkMaxmemory" .Values }}
{{- include "holdfast.checkTiering" .Values }}

{{- range include "holdfast.shards" . | fromYamlArray }}
{{- range lookup "apps/v1" "StatefulSet" $.Release.Namespace (print $name .suffix) | dig "spec" "volumeClaimTemplates" list }}
{{- include "holdfast.checkClaimTemplate" (list $ .) }}
{{- end }}
{{- end }}
{{- if .Release.IsInstall }}
{{- include "holdfast.checkKeptVolumes" (list . (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" | dig "items" list)) }}
{{- end }}

{{- $fixed := include "holdfast.fixed" . | fromYaml }}
{{- $guard := include "holdfast.fixedName" . }}
{{- range $key, $old := (lookup "v1" "ConfigMap" .Release.Namespace $guard).data }}
{{- if ne $old (get $fixed $key) }}
  {{- fail (printf "%s is %s and cannot be changed. If you omitted it, pass your values again. Otherwise install a new release and move the data" $key $old) }}
{{- end }}
{{- end }}
# The values that cannot change. Where `lookup` is unavailable, the API server rejects the change.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- set (include "holdfast.metadata" (list . "") | fromYaml) "name" $guard | toYaml | nindent 2 }}
  annotations:
    argocd.argoproj.io/sync-wave: "-1"
immutable: true
data: {{- include "holdfast.fixed" . | trim | nindent 2 }}
