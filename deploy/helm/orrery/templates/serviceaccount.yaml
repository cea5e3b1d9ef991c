apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "orrery.name" . | quote }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations: {{ (.Values.serviceAccount).annotations | default dict | toJson }}
automountServiceAccountToken: false
