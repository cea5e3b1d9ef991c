{{/* The prefix of all resource names. It leaves room for the suffixes of pods and jobs. */}}
{{- define "orrery.name" -}}
{{- $name := contains "orrery" .Release.Name | ternary .Release.Name (printf "%s-orrery" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{/* Selects the members, but not the pods of jobs and tests. */}}
{{- define "orrery.selector" -}}
app.kubernetes.io/name: orrery
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: member
{{- end -}}

{{- define "orrery.labels" -}}
app.kubernetes.io/name: orrery
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{- define "orrery.scheme" -}}
{{- .Values.tls.enabled | ternary "https" "http" -}}
{{- end -}}

{{/* The DNS domain of the members' pods. */}}
{{- define "orrery.domain" -}}
{{- include "orrery.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain -}}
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

{{- define "orrery.backupKeySecret" -}}
{{- .Values.backup.keySecret | default (printf "%s-backup-key" (include "orrery.name" .)) -}}
{{- end -}}

{{- define "orrery.encryptionKeySecret" -}}
{{- .Values.encryption.keySecret | default (printf "%s-encryption-key" (include "orrery.name" .)) -}}
{{- end -}}

{{/* The fields that all pods share. */}}
{{- define "orrery.pod" -}}
automountServiceAccountToken: false
# The variables of a service named `etcd` would be taken for flags.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end -}}

{{/* The fields that all containers share. */}}
{{- define "orrery.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* The variables with which etcdctl and orrery's tools find the client certificate. */}}
{{- define "orrery.clientEnv" -}}
{{- if .Values.tls.enabled -}}
- {name: ETCDCTL_CACERT, value: /tls/client/ca.crt}
- {name: ETCDCTL_CERT, value: /tls/client/tls.crt}
- {name: ETCDCTL_KEY, value: /tls/client/tls.key}
{{- end -}}
{{- end -}}

{{/* The spec of a pod that runs one client command. Takes root, command and endpoints. */}}
{{- define "orrery.clientPod" -}}
{{- $root := .root -}}
{{ include "orrery.pod" $root }}
restartPolicy: Never
containers:
  - name: client
    {{- include "orrery.container" $root | nindent 4 }}
    command: {{ toJson .command }}
    env:
      - {name: ETCDCTL_ENDPOINTS, value: {{ quote .endpoints }}}
      {{- include "orrery.clientEnv" $root | nindent 6 }}
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 128Mi}
    volumeMounts:
      - {name: config, mountPath: /config, readOnly: true}
      {{- if $root.Values.tls.enabled }}
      - {name: client, mountPath: /tls/client, readOnly: true}
      {{- end }}
volumes:
  - {name: config, configMap: {name: {{ include "orrery.name" $root }}}}
  {{- if $root.Values.tls.enabled }}
  - {name: client, secret: {secretName: {{ include "orrery.tlsSecret" (list $root "client") }}, defaultMode: 288}}
  {{- end }}
{{- end -}}
