apiVersion: v1
kind: Service
metadata:
  name: {{ include "orrery.name" . | quote }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations: {{ .Values.service.annotations | default dict | toJson }}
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
  namespace: {{ quote .Release.Namespace }}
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
