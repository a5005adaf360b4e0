{{- if (.Values.restore).enabled }}
{{- $restore := .Values.restore }}
{{- /* As a part of the release, the Job would run again in a rollback. */}}
{{- if or .Release.IsUpgrade (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt") }}
  {{- fail "restore.enabled is only for `helm template`: see \"Back up and restore\" in docs/kubernetes.md" }}
{{- else if gt (list $restore.until $restore.before $restore.undoFlush | compact | len) 1 }}
  {{- fail "set only one of restore.until, restore.before and restore.undoFlush" }}
{{- end }}
{{- $source := $restore.source | default .Values.backup.destination }}
{{- include "holdfast.checkArchive" (list . "restore.source" $source) }}
{{- $metadata := include "holdfast.metadata" (list . "-restore-") | fromYaml }}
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
        {{- include "holdfast.claimLabel" . | nindent 8 }}
        app.kubernetes.io/component: restore
      annotations: {{- .Values.tools.podAnnotations | default dict | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- $more := prepend ($restore.extraArgs | default list) $source }}
      {{- with $restore.until }}{{ $more = append $more (print "--until=" .) }}{{ end }}
      {{- range $restore.before }}{{ $more = append $more (print "--before=" .) }}{{ end }}
      {{- range $restore.undoFlush }}{{ $more = append $more (print "--undo-flush=" .) }}{{ end }}
      {{- $args := printf "restore --to %s:%d" (include "holdfast.host" .) (int .Values.service.port) }}
      {{- include "holdfast.toolPod" (dict "root" . "args" $args "moreArgs" $more "archive" .Values.backup) | nindent 6 }}
{{- end }}
