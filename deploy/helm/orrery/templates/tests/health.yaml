{{- if .Values.replicas }}
{{- $endpoint := printf "%s://%s:2379" (include "orrery.scheme" .) (include "orrery.service" .) }}
{{- $steps := list (list "etcdctl" "endpoint" "health" "--cluster") }}
{{- $pod := include "orrery.clientPod" (dict "root" . "steps" $steps "endpoints" $endpoint) }}
# Checks every member through the client service. It writes nothing.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "orrery.name" . }}-test-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec: {{- $pod | nindent 2 }}
{{- end }}
