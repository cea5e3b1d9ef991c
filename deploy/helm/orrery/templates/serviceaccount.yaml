apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "orrery.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
automountServiceAccountToken: false
