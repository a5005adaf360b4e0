{{- if and (eq .Values.mode "cluster") (not .Values.maintenance.enabled) }}
# Pods are ready before the slots are assigned, so the installation also waits for a healthy cluster.
apiVersion: v1
kind: Pod
metadata:
  {{- include "holdfast.metadata" (list . "-founded" (merge (dict "app.kubernetes.io/component" "test") (.Values.podLabels | default dict))) | nindent 2 }}
  annotations:
    helm.sh/hook: post-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    {{- with .Values.tools.podAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  restartPolicy: Never
  {{- $args := printf "status %s:%v --wait-healthy 60m" (include "holdfast.host" .) .Values.service.port }}
  {{- include "holdfast.toolPod" (dict "root" . "args" $args) | nindent 2 }}
{{- end }}
