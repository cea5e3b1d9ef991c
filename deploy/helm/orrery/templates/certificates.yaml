{{- if and .Values.tls.enabled (eq .Values.tls.source "cert-manager") }}
{{- $name := include "orrery.name" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
spec:
  selfSigned: {}
{{- range list "client" "peer" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}-ca
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "orrery.labels" $ | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ . }}-ca
  secretName: {{ $name }}-{{ . }}-ca
  duration: 175200h
  # A new key would invalidate the certificates that are in use.
  privateKey: {rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ . }}-ca
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "orrery.labels" $ | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-{{ . }}-ca}
{{- end }}
{{- range list "server" "peer" "client" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "orrery.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "orrery.tlsSecret" (list $ .) }}
  issuerRef: {name: {{ $name }}-{{ eq . "peer" | ternary "peer" "client" }}-ca}
  usages: [digital signature, key encipherment, server auth, client auth]
  {{- if eq . "server" }}
  commonName: {{ $name }}-server
  dnsNames: {{ splitList "," (include "orrery.serverNames" $) | toJson }}
  ipAddresses: [127.0.0.1]
  {{- else if eq . "peer" }}
  commonName: {{ $name }}-peer
  dnsNames: ["*.{{ include "orrery.domain" $ }}"]
  {{- else }}
  commonName: root
  {{- end }}
{{- end }}
{{- end }}
