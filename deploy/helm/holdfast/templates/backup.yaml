{{- if (.Values.backup).enabled }}
{{- $backup := .Values.backup }}
{{- include "holdfast.checkArchive" (list . "backup.destination" $backup.destination) }}
# Archives snapshots and the committed log. Clients do not depend on it.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" (list . "-backup") | nindent 2 }}
spec:
  replicas: 1
  # An archive has one writer.
  strategy: {type: Recreate}
  # Outlasts the archiver's startup checks, so that `kubectl rollout status` reports their failure.
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "holdfast.selector" . | nindent 6 }}
      app.kubernetes.io/component: backup
  template:
    metadata:
      labels:
        {{- include "holdfast.podLabels" . | nindent 8 }}
        {{- include "holdfast.claimLabel" . | nindent 8 }}
        app.kubernetes.io/component: backup
      annotations:
        checksum/config: {{ print .Values.auth.password | sha256sum }}
        {{- with .Values.tools.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- $nodes := (include "holdfast.shards" . | fromYamlArray | first).nodes | join "," }}
      {{- $more := prepend ($backup.extraArgs | default list) $backup.destination }}
      {{- with $backup.keep }}{{ $more = append $more (print "--keep=" .) }}{{ end }}
      {{- with $backup.snapshotEvery }}{{ $more = append $more (print "--snapshot-every=" .) }}{{ end }}
      {{- $args := print "backup --follow --from " $nodes }}
      {{- include "holdfast.toolPod" (dict "root" . "args" $args "moreArgs" $more "archive" $backup) | nindent 6 }}
{{- end }}
