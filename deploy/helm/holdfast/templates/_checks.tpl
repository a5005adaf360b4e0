{{/*
Rejects unknown and managed directives, and unknown keywords as their values. `.ci/chart`
generates offered.txt, which has a line `directive NAME: KEYWORD...` for each directive and alias.
*/}}
{{- define "holdfast.checkDirectives" -}}
{{- $managed := list
  "dir|daemonize|durability|durable-nodes|witness(-nodes)?|(replica|slave)of|user|aclfile|ext-storage-path"
  "((cluster|metrics|raft|sentinel|tls)-)?port|(metrics-)?bind|cluster-(enabled|name)|(cluster|raft)-announce-.*"
  "(requirepass|(primary|master)(auth|user))(-file)?|tls-(auto-reload-interval|cluster|replication|(cert|key|ca-cert)-file)"
}}
{{- $offered := .Files.Get "files/offered.txt" }}
{{- range $name, $value := .Values.config }}
{{- $line := regexFind (printf "(?m)^directive %s:.*" (regexQuoteMeta $name)) $offered }}
{{- $isStatement := has $name (list "include" "loadmodule" "rename-command") }}
{{- if regexMatch (printf "^(%s)$" (join "|" $managed)) $name }}
  {{- fail (printf "config.%s is managed by the chart: see values.yaml for the supported settings" $name) }}
{{- else if not (or $line $isStatement) }}
  {{- fail (printf "config.%s is not a directive: see docs/reference/directives.md" $name) }}
{{- else if and (eq $name "unixsocketperm") (not (kindIs "string" $value)) }}
  {{- fail `config.unixsocketperm must be a string such as "770", because YAML converts octal numbers` }}
{{- else if and (eq (toJson $value) "[]") (ne $name "save") (not $isStatement) }}
  {{- fail (printf `config.%s is an empty list: use "" to clear it, or omit it for the default` $name) }}
{{- end }}
{{- with $keywords := splitList ":" $line | last | lower | trim | splitList " " | compact }}
{{- range ternary $value (list $value) (kindIs "slice" $value) }}
{{- $text := toString . | lower }}
{{- if kindIs "bool" . }}{{ $text = ternary "yes" "no" . }}{{ end }}
{{- range ternary (splitList " " $text) (list $text) (hasPrefix "shutdown-on-" $name) }}
{{- if not (has . $keywords) }}
  {{- fail (printf "config.%s is %q, but must be one of: %s" $name . (join ", " $keywords)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Rejects requests above their limits, with which no pod can be created. Takes the values. */}}
{{- define "holdfast.checkRequests" -}}
{{- range $path, $resources := dict "resources" .resources "tools.resources" .tools.resources }}
{{- range $name, $request := ($resources).requests }}
{{- with $limit := get ($resources.limits | default dict) $name }}
{{- if gt (include "holdfast.quantity" $request | float64) (include "holdfast.quantity" $limit | float64) }}
  {{- fail (printf "%s.requests.%s is %v, but cannot exceed its limit (%v)" $path $name $request $limit) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes the values. */}}
{{- define "holdfast.checkMaxmemory" -}}
{{- $size := toJson .config.maxmemory | trimAll `"` }}
{{- if not (regexMatch "^[1-9][0-9]*(%|[kmg]?b?)$" (lower $size)) }}
  {{- fail (printf "config.maxmemory is %s, but must be a share such as 75%% or a size such as 512mb or 2gb" $size) }}
{{- end }}
{{- $limit := include "holdfast.bytes" .resources.limits.memory }}
{{- $bytes := include "holdfast.bytes" $size | int64 }}
{{- if hasSuffix "%" $size }}{{ $bytes = div (mul $limit (trimSuffix "%" $size)) 100 }}{{ end }}
{{- if lt $bytes (mul 16 1024 1024) }}
  {{- fail (printf "config.maxmemory is %d bytes, but must be at least 16mb: check its unit, as in 75%% or 512mb, and resources.limits.memory" $bytes) }}
{{- else if gt $bytes (div (mul $limit 90) 100) }}
  {{- fail (printf "config.maxmemory is %s, but cannot exceed 90%% of resources.limits.memory (%s)" $size .resources.limits.memory) }}
{{- end }}
{{- end }}

{{/* Rejects a volume that is too small for the tiering settings. Takes the values. */}}
{{- define "holdfast.checkTiering" -}}
{{- $volume := include "holdfast.bytes" .persistence.size | int64 }}
{{- $size := get .config "ext-storage-capacity" | default 0 | toJson | trimAll `"` }}
{{- if not (regexMatch "^[0-9]+[kmg]?b?$" (lower $size)) }}
  {{- fail (printf "config.ext-storage-capacity is %s, but must be 0 or a size such as 100gb" $size) }}
{{- else if gt (include "holdfast.bytes" $size | int64) (div (mul $volume 80) 100) }}
  {{- fail (printf "config.ext-storage-capacity is %s, but cannot exceed 80%% of persistence.size (%s): see docs/tiering.md" $size .persistence.size) }}
{{- end }}
{{- end }}

{{/*
Explains the changes to a StatefulSet's claim template that the API server would reject. Takes a
list: the context and the existing template.
*/}}
{{- define "holdfast.checkClaimTemplate" -}}
{{- $new := (first .).Values.persistence }}
{{- $old := last . }}
{{- $size := toString $old.spec.resources.requests.storage }}
{{- $class := $old.spec.storageClassName | default "" }}
{{- $annotations := omit ($old.metadata.annotations | default dict) "holdfast/fixed" | toJson }}
{{- $again := "If you omitted it, pass your values again" }}
{{- /* The API server normalizes sizes, and writes a fractional number of bytes in thousandths. */}}
{{- $bytes := ternary (div (trimSuffix "m" $size) 1000 | toString) (include "holdfast.bytes" $size) (hasSuffix "m" $size) }}
{{- if ne $class ($new.storageClass | default "") }}
  {{- fail (printf "persistence.storageClass is %q and cannot be changed. %s. Otherwise install a new release and move the data" $class $again) }}
{{- else if ne $bytes (include "holdfast.bytes" $new.size) }}
  {{- fail (printf `persistence.size is %s, and an upgrade alone cannot change it. %s. Otherwise see "Grow the volumes" in docs/kubernetes.md` $size $again) }}
{{- else if ne $annotations ($new.annotations | default dict | toJson) }}
  {{- fail (printf "persistence.annotations is %s and cannot be changed. %s" $annotations $again) }}
{{- end }}
{{- end }}

{{/*
Rejects an installation that would not start all shards whose volumes were kept. Takes a list: the
context and the namespace's claims.
*/}}
{{- define "holdfast.checkKeptVolumes" -}}
{{- $root := first . }}
{{- $pattern := printf "^data-%s-shard([0-9]+)-[0-9]+$" (include "holdfast.fullname" $root) }}
{{- $kept := 0 }}
{{- range last . }}
{{- if and (regexMatch $pattern .metadata.name) (not .metadata.deletionTimestamp) }}
{{- $kept = regexReplaceAll $pattern .metadata.name "${1}" | add1 | max $kept }}
{{- end }}
{{- end }}
{{- $shards := ternary (include "holdfast.shards" $root | fromYamlArray | len) 0 (eq $root.Values.mode "cluster") }}
{{- if gt $kept $shards }}
  {{- fail (printf `the volumes of %d shards were kept, and may have data. Install with mode=cluster,shards=%d, and then lower shards with an upgrade. See "Uninstall" in docs/kubernetes.md` $kept $kept) }}
{{- end }}
{{- end }}
