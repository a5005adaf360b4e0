{{- if (.Values.standby).source }}
{{- /* As a part of the release, the Job would run again after the roles have been reversed. */}}
{{- if or .Release.IsUpgrade (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") }}
  {{- fail "standby.source is only for `helm template`: see \"Run a standby\" in docs/kubernetes.md" }}
{{- else if not (regexMatch `^[^\s/@]+:[0-9]+$` .Values.standby.source) }}
  {{- fail "standby.source must be HOST:PORT" }}
{{- end }}
{{- $metadata := include "holdfast.metadata" (list . "-standby-") | fromYaml }}
apiVersion: batch/v1
kind: Job
metadata:
  generateName: {{ $metadata.name }}
  {{- omit $metadata "name" | toYaml | nindent 2 }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "holdfast.podLabels" . | nindent 8 }}
        app.kubernetes.io/component: standby
      annotations: {{- .Values.tools.podAnnotations | default dict | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- $to := .Values.standby.address | default (printf "%s:%d" (include "holdfast.host" .) (int .Values.service.port)) }}
      {{- $args := printf "standby create --yes --from %s --to %s" .Values.standby.source $to }}
      {{- include "holdfast.toolPod" (dict "root" . "args" $args "moreArgs" .Values.standby.extraArgs) | nindent 6 }}
{{- end }}
