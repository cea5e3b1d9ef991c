{{- /*
Generated Secrets are created once, and outlive the release as its volumes do. To renew a certificate,
delete its Secret and upgrade the release.
*/}}
{{- define "orrery.keptSecret" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
  namespace: {{ .root.Release.Namespace }}
  labels: {{- include "orrery.labels" .root | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: {{ hasKey .data "tls.crt" | ternary "kubernetes.io/tls" "Opaque" }}
data: {{ toJson .data }}
{{- end }}

{{- $name := include "orrery.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $days := int .Values.tls.days }}

{{- if and .Values.tls.enabled (eq .Values.tls.source "generated") }}
{{- $cas := dict }}
{{- range $kind := list "client" "peer" }}
{{- $secret := printf "%s-%s-ca" $name $kind }}
{{- $data := lookup "v1" "Secret" $namespace $secret | dig "data" dict }}
{{- if not $data }}
{{- $ca := genCA $secret (mul $days 2 | int) }}
{{- $data = dict "tls.crt" (b64enc $ca.Cert) "tls.key" (b64enc $ca.Key) }}
{{- end }}
{{- $_ := set $cas $kind $data }}
{{- include "orrery.keptSecret" (dict "root" $ "name" $secret "data" $data) }}
{{- end }}

{{- range list
  (dict "kind" "server" "ca" "client" "cn" (printf "%s-server" $name) "ips" (list "127.0.0.1") "names" (splitList "," (include "orrery.serverNames" .) | compact))
  (dict "kind" "peer" "ca" "peer" "cn" (printf "%s-peer" $name) "ips" list "names" (list (printf "*.%s" (include "orrery.domain" .))))
  (dict "kind" "client" "ca" "client" "cn" "root" "ips" list "names" list) }}
{{- $secret := include "orrery.tlsSecret" (list $ .kind) }}
{{- $ca := get $cas .ca }}
{{- $data := lookup "v1" "Secret" $namespace $secret | dig "data" dict }}
{{- if ne (get $data "ca.crt") (get $ca "tls.crt") }}
{{- $issued := genSignedCert .cn .ips .names $days (buildCustomCert (get $ca "tls.crt") (get $ca "tls.key")) }}
{{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "ca.crt" (get $ca "tls.crt") }}
{{- end }}
{{- include "orrery.keptSecret" (dict "root" $ "name" $secret "data" $data) }}
{{- end }}
{{- end }}

{{- $random := dict }}
{{- if not .Values.tls.enabled }}
{{- $_ := set $random (printf "%s-join" $name) "token" }}
{{- end }}
{{- if and (include "orrery.backupURL" .) (not .Values.backup.keySecret) }}
{{- $_ := set $random (include "orrery.backupKeySecret" .) "key" }}
{{- end }}
{{- if and .Values.encryption.enabled (not .Values.encryption.keySecret) }}
{{- $_ := set $random (include "orrery.encryptionKeySecret" .) "key" }}
{{- else if and (not .Values.encryption.enabled) (or .Values.encryption.keySecret .Values.encryption.kms) }}
{{- fail "encryption.keySecret and encryption.kms need encryption.enabled=true" }}
{{- end }}
{{- range $secret, $key := $random }}
{{- $data := lookup "v1" "Secret" $namespace $secret | dig "data" (dict $key (randBytes 32 | sha256sum | b64enc)) }}
{{- include "orrery.keptSecret" (dict "root" $ "name" $secret "data" $data) }}
{{- end }}
