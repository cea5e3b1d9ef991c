{{- if .Values.replicas }}
# Checks every member through the client service. It writes nothing.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "orrery.name" . }}-test
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- $endpoint := printf "%s://%s:2379" (include "orrery.scheme" .) (include "orrery.service" .) }}
  {{- include "orrery.clientPod" (dict "root" . "command" (list "etcdctl" "endpoint" "health" "--cluster") "endpoints" $endpoint) | nindent 2 }}
{{- end }}
