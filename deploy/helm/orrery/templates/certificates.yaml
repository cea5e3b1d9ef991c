{{- if and .Values.tls.enabled (eq .Values.tls.source "cert-manager") }}
{{- $name := include "orrery.name" . }}
{{- $issuers := dict "client" .Values.tls.issuerRef "peer" .Values.tls.peerIssuerRef }}
{{- if not (and $issuers.client $issuers.peer) }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
spec:
  selfSigned: {}
{{- end }}
{{- range list "client" "peer" }}
{{- if not (get $issuers .) }}
{{- $_ := set $issuers . (dict "name" (print $name "-" . "-ca")) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}-ca
  namespace: {{ quote $.Release.Namespace }}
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
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "orrery.labels" $ | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-{{ . }}-ca}
{{- end }}
{{- end }}
{{- range list "server" "peer" "client" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "orrery.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "orrery.tlsSecret" (list $ .) | quote }}
  issuerRef: {{ eq . "peer" | ternary $issuers.peer $issuers.client | toJson }}
  usages: [digital signature, key encipherment, server auth, client auth]
  {{- if eq . "server" }}
  commonName: {{ $name }}-server
  dnsNames: {{ splitList "," (include "orrery.serverNames" $) | toJson }}
  ipAddresses: {{ splitList "," (include "orrery.serverIPs" $) | toJson }}
  {{- else if eq . "peer" }}
  commonName: {{ $name }}-peer
  dnsNames: ["*.{{ include "orrery.domain" $ }}"]
  {{- else }}
  commonName: root
  {{- end }}
{{- end }}
{{- end }}
