{{/* Not empty unless the setup job is disabled. */}}
{{- define "orrery.hasSetup" -}}
{{- if ne (toString (.Values.setup).enabled) "false" }}true{{ end -}}
{{- end -}}

{{/* The Secret with the last accepted settings. Its name does not depend on the values. */}}
{{- define "orrery.record" -}}
{{- .Release.Name }}-settings-{{ sha256sum .Template.BasePath | trunc 8 -}}
{{- end -}}

{{/* The image tag of the jobs. Releases up to 0.2 lack their commands. */}}
{{- define "orrery.jobTag" -}}
{{- $tag := regexMatch `^v?0\.[12]\.` .Values.image.tag | ternary "" .Values.image.tag -}}
{{- (.Values.setup).imageTag | default $tag -}}
{{- end -}}

{{/* The metadata of a resource that precedes the others. Takes root, name, weight, onInstall and isJob. */}}
{{- define "orrery.hookMetadata" -}}
name: {{ quote .name }}
namespace: {{ quote .root.Release.Namespace }}
labels:
  {{- include "orrery.labels" .root | nindent 2 }}
  orrery/hook: {{ quote .root.Release.Name }}
annotations:
  helm.sh/hook: {{ if .onInstall }}pre-install,{{ end }}pre-upgrade,pre-rollback
  helm.sh/hook-weight: {{ quote .weight }}
  {{- if .isJob }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  helm.sh/hook-output-log-policy: hook-failed
  {{- else }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
  {{- end }}
{{- end -}}

{{/*
A job that precedes the other resources. Takes purpose, and the arguments of hookMetadata and clientPod. A job's
pod is immutable, so for `kubectl apply` the name changes with it.
*/}}
{{- define "orrery.hookJob" -}}
{{- $pod := include "orrery.jobPod" (set . "isHook" true) -}}
{{- $_ := set . "name" (printf "%s-%s-%s" (include "orrery.name" .root) .purpose (sha256sum $pod | trunc 8)) -}}
apiVersion: batch/v1
kind: Job
metadata: {{- include "orrery.hookMetadata" (set . "isJob" true) | nindent 2 }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  # Argo CD would wait forever for a pod that cannot start.
  activeDeadlineSeconds: 600
  template: {{- $pod | nindent 4 }}
{{- end -}}

{{/* The pod template of a job. Takes purpose, and the arguments of clientPod. */}}
{{- define "orrery.jobPod" -}}
metadata:
  labels: {{ merge (dict "orrery/job" .purpose) ((.root.Values.setup).podLabels | default dict) | toJson }}
  {{- with (.root.Values.setup).podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec: {{- include "orrery.clientPod" . | nindent 2 }}
{{- end -}}

{{/*
The spec of a pod that runs client commands in turn. Takes root and steps, and optionally endpoints, isHook, and the
account and plan of the setup job. A hook must start before the release's ConfigMap and Secrets exist.
*/}}
{{- define "orrery.clientPod" -}}
{{- $root := .root -}}
{{- $optional := not (empty .isHook) -}}
{{ include "orrery.pod" $root }}
automountServiceAccountToken: {{ not (empty .account) }}
{{- with .account }}
serviceAccountName: {{ quote . }}
{{- end }}
restartPolicy: Never
{{- range $i, $command := .steps }}
{{- $isLast := eq (add1 $i) (len $.steps) }}
{{- if $isLast }}
containers:
{{- else if not $i }}
initContainers:
{{- end }}
  - name: {{ $isLast | ternary "client" (print "step-" $i) }}
    {{- include "orrery.container" (list $root (include "orrery.jobTag" $root)) | nindent 4 }}
    {{- /* Kubernetes expands $(NAME), and reduces $$ to $. */}}
    command: {{ toJson $command | replace "$" "$$" }}
    env:
      - {name: ETCDCTL_ENDPOINTS, value: {{ $.endpoints | default (include "orrery.endpoints" $root) | quote }}}
      {{- include "orrery.clientEnv" (list $root $optional) | nindent 6 }}
      {{- with $.plan }}
      - {name: ORRERY_CHART_PLAN, value: {{ toJson . | replace "$" "$$" | quote }}}
      {{- end }}
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 128Mi}
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      - {name: config, mountPath: /config, readOnly: true}
      {{- if $root.Values.tls.enabled }}
      - {name: client, mountPath: /tls/client, readOnly: true}
      {{- end }}
{{- end }}
volumes:
  - {name: tmp, emptyDir: {medium: Memory}}
  - {name: config, configMap: {name: {{ include "orrery.name" $root | quote }}, optional: {{ $optional }}}}
  {{- if $root.Values.tls.enabled }}
  - {name: client, secret: {secretName: {{ include "orrery.tlsSecret" (list $root "client") | quote }}, defaultMode: 288, optional: {{ $optional }}}}
  {{- end }}
{{- end -}}
