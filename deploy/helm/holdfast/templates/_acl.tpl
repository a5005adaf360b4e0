{{/*
Rejects likely typos in auth.users, because no server starts with an invalid rule. A message quotes
only categories, since another word could be part of a password.
*/}}
{{- define "holdfast.checkUsers" -}}
{{- $categories := join "|" (list
  "all|keyspace|read|write|set|sortedset|list|hash|string|bitmap|hyperloglog|geo|stream|pubsub"
  "admin|fast|slow|blocking|dangerous|connection|transaction|scripting"
  "bloom|cms|cuckoo|json|search|tdigest|timeseries|topk|vectorset")
}}
{{- $forms := join "|" (list
  "on|off|nopass|nocommands|clearselectors|(skip-)?sanitize-payload"
  "reset(pass|keys|channels|dbs)?|all(keys|channels|dbs|commands)"
  `[><].*|[#!][0-9a-f]{64}|[~&]\S*|%(r|w|rw|wr)(~\S*)?|db=[0-9]+(,[0-9]+)*`)
}}
{{- $offered := .Files.Get "files/offered.txt" }}
{{- range $name, $rules := .Values.auth.users }}
{{- range regexFindAll `(^|\s)[#!][0-9a-fA-F]{64}` $rules -1 }}
  {{- if ne . (lower .) }}
    {{- fail (printf "auth.users.%s: write password hashes in lower case" $name) }}
  {{- end }}
{{- end }}
{{- if regexMatch `(^|\s)(~\*\s+~|&\*\s+&)[^*]` $rules }}
  {{- fail (printf "auth.users.%s: no pattern may follow ~* or &*" $name) }}
{{- end }}
{{- $inSelector := false }}
{{- range $index, $word := regexFindAll `("(\\.|[^"\\])*"|'(\\'|[^'])*')(\s|$)|\S+` (lower $rules) -1 }}
  {{- $word = regexReplaceAll `^"(.*)"$|^'(.*)'$` (trim $word) "${1}${2}" }}
  {{- if and (not $inSelector) (hasPrefix "(" $word) }}
    {{- $inSelector = true }}
    {{- $word = trimPrefix "(" $word }}
  {{- end }}
  {{- $parts := list $word }}
  {{- if $inSelector }}
    {{- $parts = regexFindAll `\S+` (trimSuffix ")" $word) -1 }}
    {{- $inSelector = not (hasSuffix ")" $word) }}
  {{- end }}
  {{- range compact $parts }}
    {{- if regexMatch `^[><~&]["']` . }}
      {{- fail (printf `auth.users.%s: quote the whole rule, as in ">my password"` $name) }}
    {{- else if regexMatch "^[+-]@" . }}
      {{- if not (regexMatch (printf "^..(%s)$" $categories) .) }}
        {{- fail (printf "auth.users.%s: %s is not a category: see ACL CAT" $name .) }}
      {{- end }}
    {{- else if regexMatch "^[+-]" . }}
      {{- $command := substr 1 -1 . | splitList "|" }}
      {{- /* A command without subcommands can be allowed for one first argument: +select|0. */}}
      {{- if and (regexMatch `^\+[^|]+\|[^|]+$` .) (not (contains (printf "\ncommand %s " (first $command)) $offered)) }}
        {{- $command = initial $command }}
      {{- end }}
      {{- if not (contains (printf "\ncommand %s:" (join " " $command)) (print "\n" $offered)) }}
        {{- fail (printf "auth.users.%s: word %d is not a command" $name (add1 $index)) }}
      {{- end }}
    {{- else if not (regexMatch (printf "^(%s)$" $forms) .) }}
      {{- fail (printf "auth.users.%s: word %d is not an ACL rule, such as on, >PASSWORD, #SHA256, ~KEYS or +@read" $name (add1 $index)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if $inSelector }}
  {{- fail (printf "auth.users.%s: a selector has no closing parenthesis" $name) }}
{{- end }}
{{- end }}
{{- end }}
