# Logs in through the Service, and checks that all data is served and every node is ready.
apiVersion: v1
kind: Pod
metadata:
  {{- include "holdfast.metadata" (list . "-test" (merge (dict "app.kubernetes.io/component" "test") (.Values.podLabels | default dict))) | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with .Values.tools.podAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  restartPolicy: Never
  {{- $args := printf "status %s:%v --wait-healthy 2m" (include "holdfast.host" .) .Values.service.port }}
  {{- include "holdfast.toolPod" (dict "root" . "args" $args) | nindent 2 }}
