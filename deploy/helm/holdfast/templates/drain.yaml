{{- define "holdfast.drainFiles" -}}
# Argo CD also runs the hook before the first installation, when this ConfigMap does not exist.
- configMap: {name: {{ include "holdfast.fullname" . }}-apply, optional: true}
- downwardAPI:
    items:
      - path: new.toml
        fieldRef: {fieldPath: "metadata.annotations['holdfast/shape']"}
{{- end }}

{{- if eq .Values.mode "cluster" }}
# Drains the shards that this revision lacks, before Helm deletes them. If it fails, nothing is
# deleted. It compares the shapes at run time, because a rollback reuses an old rendering.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "holdfast.metadata" (list . "-drain") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "holdfast.podLabels" . | nindent 8 }}
        app.kubernetes.io/component: drain
      annotations:
        holdfast/shape: | {{- include "holdfast.shape" . | trim | nindent 10 }}
        {{- with .Values.tools.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      restartPolicy: Never
      {{- $args := "apply /etc/holdfast/new.toml --drain-from /etc/holdfast/cluster.toml" }}
      {{- if .Values.allowEviction }}{{ $args = print $args " --allow-eviction" }}{{ end }}
      {{- $files := include "holdfast.drainFiles" . | fromYamlArray }}
      {{- include "holdfast.toolPod" (dict "root" . "args" $args "files" $files "optional" true) | nindent 6 }}
{{- end }}
