{{/* holdfast.conf. It does not depend on the number of shards, so scaling restarts no server. */}}
{{- define "holdfast.conf" -}}
dir /data
durability quorum
cluster-name {{ include "holdfast.clusterName" . }}
cluster-port 16379
metrics-port 9121
requirepass-file /etc/holdfast/password
primaryauth-file /etc/holdfast/password
{{- if .Values.auth.users }}
include /etc/holdfast/users.conf
{{- end }}
{{- if .Values.auth.existingUsersSecret }}
include /etc/holdfast/existing-users.conf
{{- end }}
{{- if eq .Values.mode "cluster" }}
cluster-enabled yes
cluster-pass-on yes
{{- else }}
durable-nodes {{ (include "holdfast.shards" . | fromYamlArray | first).nodes | join " " }}
{{- end }}
{{- if .Values.sentinel.enabled }}
sentinel-port 26379
sentinel-names {{ .Values.sentinel.name }}
{{- end }}
{{- if .Values.tls.enabled }}
port 0
tls-port 6379
tls-cluster yes
tls-replication yes
{{- /* A certificate cannot list the addresses of pods. */}}
cluster-preferred-endpoint-type hostname
tls-cert-file /tls/tls.crt
tls-key-file /tls/tls.key
tls-ca-cert-file /tls/ca.crt
tls-auth-clients {{ ternary "yes" "no" .Values.tls.authClients }}
tls-auto-reload-interval {{ int .Values.tls.reloadInterval }}
{{- end }}
metrics-bind * -::*
{{- range $name, $value := .Values.config }}
{{- if and (eq $name "save") (not $value) }}{{ $value = "" }}{{ end }}
{{- /* The previous release rejects these directives, but reads a prefixed line as a comment. */}}
{{- $prefix := ternary "#holdfast: " "" (regexMatch "^(upgrade-finalize-seconds|ext-storage-.*)$" $name) }}
{{- range ternary $value (list $value) (kindIs "slice" $value) }}
{{- /* YAML reads `yes` as a boolean, and templates print large numbers with an exponent. */}}
{{ $prefix }}{{ $name }} {{ if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else if and . (kindIs "string" .) }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Quotes each rule that is not quoted yet, because a password can contain quotation marks. */}}
{{- define "holdfast.users" -}}
{{- range $name, $rules := .Values.auth.users -}}
{{- $quoted := `("(\\.|[^"\\])*"|'(\\'|[^'])*')(\s|$)` -}}
user {{ $name }}
{{- range regexFindAll (print $quoted `|\S+`) $rules -1 }}
{{- if regexMatch (print "^" $quoted) . }} {{ trim . }}
{{- else }} "{{ replace `\` `\\` . | replace `"` `\"` }}"
{{- end }}
{{- end }}
{{ end }}
{{- end }}

{{/* The file of `holdfast apply`. */}}
{{- define "holdfast.shape" -}}
{{- range include "holdfast.shards" . | fromYamlArray -}}
[[shard]]
{{- if $.Values.witness }}
nodes = {{ initial .nodes | toJson }}
witnesses = [{{ last .nodes | quote }}]
{{- else }}
nodes = {{ toJson .nodes }}
{{- end }}
{{ end }}
{{- end }}

{{/* A volume source with the pod's annotation holdfast/shape. Takes the name of the file. */}}
{{- define "holdfast.shapeFile" -}}
- downwardAPI:
    items:
      - path: {{ . }}
        fieldRef: {apiVersion: v1, fieldPath: "metadata.annotations['holdfast/shape']"}
{{- end }}
