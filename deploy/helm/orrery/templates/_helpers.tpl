{{/*
`helm upgrade --reuse-values` keeps the defaults of the installed chart. Values that chart 0.2.0 lacks may therefore
be missing, and are read as `(.Values.auth).enabled`. Helm also deletes a key that a values file leaves empty. The
schema therefore requires each key whose absence would not render its default.
*/}}

{{/* The prefix of all resource names. It leaves room for the suffixes of pods and jobs. */}}
{{- define "orrery.name" -}}
{{- $name := contains "orrery" .Release.Name | ternary .Release.Name (printf "%s-orrery" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{/* Not empty if a parent chart includes this one, which it may do twice. */}}
{{- define "orrery.isSubchart" -}}
{{- if contains "/charts/" .Template.BasePath }}true{{ end -}}
{{- end -}}

{{/* Selects the members of this cluster. The setup job adds the last label to the pods of chart 0.2.0. */}}
{{- define "orrery.selector" -}}
{{ include "orrery.releaseSelector" . }}
{{- if include "orrery.isSubchart" . }}
orrery/cluster: {{ include "orrery.name" . | quote }}
{{- end }}
{{- end -}}

{{/* The immutable selector of the StatefulSet, which also recognizes its pods by name. */}}
{{- define "orrery.releaseSelector" -}}
app.kubernetes.io/name: orrery
app.kubernetes.io/instance: {{ quote .Release.Name }}
app.kubernetes.io/component: member
{{- end -}}

{{- define "orrery.labels" -}}
app.kubernetes.io/name: orrery
app.kubernetes.io/instance: {{ quote .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-._" }}
{{- end -}}

{{- define "orrery.scheme" -}}
{{- .Values.tls.enabled | ternary "https" "http" -}}
{{- end -}}

{{/* The DNS domain of the members' pods. */}}
{{- define "orrery.domain" -}}
{{- $name := include "orrery.name" . -}}
{{- $domain := printf "%s-headless.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain -}}
{{- range (.Values.multiCluster).releases }}{{ if eq .name $name }}{{ $domain = .domain }}{{ end }}{{ end -}}
{{- $domain -}}
{{- end -}}

{{/* The common names of the peer certificates, separated by commas. */}}
{{- define "orrery.peerNames" -}}
{{- $names := list (print (include "orrery.name" .) "-peer") -}}
{{- range (.Values.multiCluster).releases }}{{ $names = append $names (print .name "-peer") }}{{ end -}}
{{- .Values.tls.peerCommonNames | default (uniq $names) | join "," -}}
{{- end -}}

{{/* The DNS name of the client service. */}}
{{- define "orrery.service" -}}
{{- include "orrery.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain -}}
{{- end -}}

{{/* The members' names, separated by commas. */}}
{{- define "orrery.members" -}}
{{- range $i := until (int .Values.replicas) }}{{ if $i }},{{ end }}{{ include "orrery.name" $ }}-{{ $i }}{{ end -}}
{{- end -}}

{{/* The members' client URLs, separated by commas. */}}
{{- define "orrery.endpoints" -}}
{{- range $i, $name := splitList "," (include "orrery.members" .) -}}
{{- if $i }},{{ end }}{{ include "orrery.scheme" $ }}://{{ $name }}.{{ include "orrery.domain" $ }}:2379
{{- end -}}
{{- end -}}

{{/* The names in the server certificate, separated by commas. */}}
{{- define "orrery.serverNames" -}}
{{- $name := include "orrery.name" . -}}
{{- $short := printf "%s.%s" $name .Release.Namespace -}}
{{- list (printf "*.%s" (include "orrery.domain" .)) (include "orrery.service" .) (printf "%s.svc" $short) $short $name "localhost" | join "," -}}
{{- range .Values.tls.extraNames }},{{ . }}{{ end -}}
{{- end -}}

{{/* The addresses in the server certificate, separated by commas. */}}
{{- define "orrery.serverIPs" -}}
127.0.0.1{{ range .Values.tls.extraIPs }},{{ . }}{{ end -}}
{{- end -}}

{{/* The Secret of a certificate. Takes the root context, and server, peer or client. */}}
{{- define "orrery.tlsSecret" -}}
{{- $root := index . 0 -}}
{{- $kind := index . 1 -}}
{{- get $root.Values.tls (printf "%sSecret" $kind) | default (printf "%s-%s" (include "orrery.name" $root) $kind) -}}
{{- end -}}

{{/* The value of --backup-to; empty without a backup. */}}
{{- define "orrery.backupURL" -}}
{{- if and .Values.backup.url .Values.backup.existingClaim -}}
{{- fail "backup.url and backup.existingClaim are mutually exclusive" -}}
{{- end -}}
{{- .Values.backup.existingClaim | empty | ternary .Values.backup.url "file:///backup" -}}
{{- end -}}

{{/* The value of --restore-from, or empty. */}}
{{- define "orrery.restoreURL" -}}
{{- (.Values.restoreFrom).existingClaim | empty | ternary ((.Values.restoreFrom).url | default "") "file:///restore-from" -}}
{{- end -}}

{{- define "orrery.backupKeySecret" -}}
{{- .Values.backup.keySecret | default (printf "%s-backup-key" (include "orrery.name" .)) -}}
{{- end -}}

{{- define "orrery.encryptionKeySecret" -}}
{{- .Values.encryption.keySecret | default (printf "%s-encryption-key" (include "orrery.name" .)) -}}
{{- end -}}

{{/* The fields that all pods share. */}}
{{- define "orrery.pod" -}}
# The variables of a service named `etcd` would be taken for flags.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{ .Values.image.pullSecrets | default list | toJson }}
nodeSelector: {{ .Values.nodeSelector | default dict | toJson }}
tolerations: {{ .Values.tolerations | default list | toJson }}
{{- end -}}

{{/* The fields that all containers share. Takes the root context and the image tag. */}}
{{- define "orrery.container" -}}
{{- $root := first . -}}
image: {{ printf "%s:%s" $root.Values.image.repository (last . | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* The Secret with root's password; empty if the client certificate or nothing identifies root. */}}
{{- define "orrery.passwordSecret" -}}
{{- if (.Values.auth).rootPasswordSecret }}{{ .Values.auth.rootPasswordSecret }}
{{- else if and (.Values.auth).enabled (not .Values.tls.enabled) }}{{ include "orrery.name" . }}-root
{{- end -}}
{{- end -}}

{{/* The credentials of etcdctl and orrery's tools. Takes the root context, and whether the password may be missing. */}}
{{- define "orrery.clientEnv" -}}
{{- if (first .).Values.tls.enabled -}}
- {name: ETCDCTL_CACERT, value: /tls/client/ca.crt}
- {name: ETCDCTL_CERT, value: /tls/client/tls.crt}
- {name: ETCDCTL_KEY, value: /tls/client/tls.key}
{{- end -}}
{{- with include "orrery.passwordSecret" (first .) }}
- {name: ETCDCTL_USER, value: root}
- name: ETCDCTL_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password, optional: {{ last $ }}}}
{{- end -}}
{{- end -}}
