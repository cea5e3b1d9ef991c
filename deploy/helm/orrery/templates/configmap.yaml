{{- /*
Waiting members reread these files. A change therefore restarts no pod, and reaches pods that are not
ready, which a rolling update would not.
*/}}
{{- $name := include "orrery.name" . }}
{{- $restore := kindIs "string" .Values.restore | ternary .Values.restore (int64 .Values.restore | toString) }}
{{- if and (not (has $restore (list "" "none"))) (not (include "orrery.backupURL" .)) (not (include "orrery.restoreURL" .)) }}
{{- fail "restore needs backup.url or backup.existingClaim, or restoreFrom" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
data:
  {{- if (.Values.multiCluster).releases }}
  members: |
    {{- range $release := .Values.multiCluster.releases }}
    {{- range until (int .replicas) }}
    {{ $release.name }}-{{ . }}=https://{{ $release.name }}-{{ . }}.{{ $release.domain }}:2380
    {{- end }}
    {{- end }}
  {{- else if .Values.replicas }}
  members: |
    {{- range splitList "," (include "orrery.members" .) }}
    {{ . }}={{ include "orrery.scheme" $ }}://{{ . }}.{{ include "orrery.domain" $ }}:2380
    {{- end }}
  {{- else }}
  {{- /* A stopped cluster keeps its list, so that a start with fewer members counts as shrinking. */}}
  members: {{ lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "members" "" | quote }}
  {{- end }}
  restore: {{ empty $restore | ternary "" (printf "%s %s" $restore .Values.restoreHistory) | quote }}
