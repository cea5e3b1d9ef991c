{{- $labels := merge (.Values.monitoring.labels | default dict | deepCopy) (include "orrery.labels" . | fromYaml) }}
{{- $metadata := dict "name" (include "orrery.name" .) "namespace" .Release.Namespace "labels" $labels }}
{{- $job := printf "orrery/%s/%s" .Release.Namespace .Release.Name }}
{{- /* An alias distinguishes the clusters of one release. */}}
{{- if ne .Chart.Name "orrery" }}{{ $job = print $job "/" .Chart.Name }}{{ end }}
{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{ toJson $metadata }}
spec:
  selector:
    matchLabels: {{- include "orrery.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: {{ quote $job }}}
        # The alerts count a cluster's members by aggregating over `instance` only.
        - {sourceLabels: [pod], targetLabel: instance}
        - {action: labeldrop, regex: pod|container}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
spec:
  {{- /* Each release alerts only on its own members. */}}
  {{- .Files.Get "files/alerts.yml" | replace `job=~".*(etcd|orrery).*"` (printf "job=%q" $job) | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $metadata.name }}-dashboard
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (dict "grafana_dashboard" "1") $labels | toJson }}
data:
  orrery.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
