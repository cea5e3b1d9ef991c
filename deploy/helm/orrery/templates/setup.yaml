{{- /*
The manifest has no Secrets, because every sync or rollback would replace them. This job creates those that are
missing, and rejects values that would lock the members out. src/commands/src/chart/plan.rs defines its input.
*/}}
{{- if include "orrery.hasSetup" . }}
{{- $name := include "orrery.name" . }}

{{- $cas := list }}
{{- if and .Values.tls.enabled (eq .Values.tls.source "generated") }}
{{- $hosts := printf "%s,%s" (include "orrery.serverNames" .) (include "orrery.serverIPs" .) | splitList "," }}
{{- $server := dict "secret" (include "orrery.tlsSecret" (list . "server")) "commonName" (print $name "-server") "hosts" $hosts }}
{{- $client := dict "secret" (include "orrery.tlsSecret" (list . "client")) "commonName" "root" "hosts" list }}
{{- $peer := dict "secret" (include "orrery.tlsSecret" (list . "peer")) "commonName" (print $name "-peer") "hosts" (list (print "*." (include "orrery.domain" .))) }}
{{- $cas = list
  (dict "secret" (print $name "-client-ca") "certificates" (list $server $client))
  (dict "secret" (print $name "-peer-ca") "certificates" (list $peer)) }}
{{- end }}

{{- $keys := dict }}
{{- if not .Values.tls.enabled }}
{{- $_ := set $keys (print $name "-join") "token" }}
{{- end }}
{{- if and (include "orrery.backupURL" .) (not .Values.backup.keySecret) }}
{{- $_ := set $keys (include "orrery.backupKeySecret" .) "key" }}
{{- end }}
{{- if and .Values.encryption.enabled (not .Values.encryption.keySecret) }}
{{- $_ := set $keys (include "orrery.encryptionKeySecret" .) "key" }}
{{- end }}
{{- if and (include "orrery.passwordSecret" .) (not (.Values.auth).rootPasswordSecret) }}
{{- $_ := set $keys (include "orrery.passwordSecret" .) "password" }}
{{- end }}

{{- $secrets := list (include "orrery.record" .) .Values.encryption.keySecret .Values.backup.keySecret
  .Values.tls.serverSecret .Values.tls.peerSecret .Values.tls.clientSecret | concat .Values.backup.otherKeySecrets }}
{{- range list "client-ca" "peer-ca" "server" "peer" "client" "join" "backup-key" "encryption-key" "root" }}
{{- $secrets = append $secrets (print $name "-" .) }}
{{- end }}
{{- $secrets = compact $secrets | uniq }}

{{- $pods := list }}
{{- if include "orrery.isSubchart" . }}
{{- range until 9 }}{{ $pods = append $pods (print $name "-" .) }}{{ end }}
{{- end }}

{{- $issuer := .Values.tls.source }}
{{- range $kind, $ref := dict "clients" .Values.tls.issuerRef "peers" .Values.tls.peerIssuerRef }}
{{- with $ref }}{{ $issuer = printf "%s, %s %s for %s" $issuer (.kind | default "Issuer") .name $kind }}{{ end }}
{{- end }}

{{- $plan := dict
  "statefulSet" (include (print .Template.BasePath "/statefulset.yaml") . | fromYaml)
  "issuer" $issuer
  "record" (include "orrery.record" .)
  "readable" $secrets
  "labels" (dict "app.kubernetes.io/name" "orrery" "app.kubernetes.io/instance" .Release.Name)
  "keys" $keys
  "cas" $cas
  "days" (int .Values.tls.days)
  "pods" $pods
  "selector" (dict "orrery/cluster" $name)
  "accept" ((.Values.setup).accept | default "") }}
{{- $account := print $name "-setup" }}
{{- $metadata := include "orrery.hookMetadata" (dict "root" . "name" $account "weight" -3 "onInstall" true) }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata | nindent 2 }}
rules:
  # Kubernetes cannot restrict `create` by name.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, patch], resourceNames: {{ toJson $secrets }}}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ quote $name }}]}
  {{- with $pods }}
  - {apiGroups: [""], resources: [pods], verbs: [patch], resourceNames: {{ toJson . }}}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $account }}, namespace: {{ quote .Release.Namespace }}}
---
{{- $steps := list (list "orrery" "chart-job" "setup") }}
{{ include "orrery.hookJob" (dict "root" . "purpose" "setup" "weight" -2 "onInstall" true "steps" $steps "account" $account "plan" $plan) }}
{{- end }}
