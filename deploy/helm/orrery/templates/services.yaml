apiVersion: v1
kind: Service
metadata:
  name: {{ include "orrery.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "orrery.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "orrery.name" . }}-headless
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  {{- with (.Values.multiCluster).serviceAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  clusterIP: None
  # Members must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "orrery.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
