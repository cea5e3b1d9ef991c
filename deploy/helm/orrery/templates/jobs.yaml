{{- if .Values.replicas }}
{{- $members := include "orrery.members" . }}
{{- $steps := list }}
{{- if and .Values.membershipJobs.enabled (.Values.multiCluster).releases }}
{{- $listed := list }}
{{- range $release := .Values.multiCluster.releases }}
{{- range until (int .replicas) }}{{ $listed = append $listed (print $release.name "-" .) }}{{ end }}
{{- end }}
# Fails the upgrade if it drops a member that the cluster still has.
{{ include "orrery.hookJob" (dict "root" . "purpose" "shrink" "weight" 0 "steps" (list (list "orrery" "chart-job" "check-removed" "--command-timeout=1m" "/config/members" (join "," $listed)))) }}
{{- else if .Values.membershipJobs.enabled }}
{{- $steps = append $steps (list "orrery" "members" "set" "--if-needed" $members "--timeout=1h") }}
# Removes members before their pods stop. If that fails, so does the upgrade. The ConfigMap still has the
# previous list, so an upgrade that does not shrink the cluster goes ahead without a quorum.
{{ include "orrery.hookJob" (dict "root" . "purpose" "shrink" "weight" 0 "steps" (list (list "orrery" "chart-job" "shrink" "/config/members" $members))) }}
{{- end }}
{{- if (.Values.auth).enabled }}
{{- $steps = append $steps (list "orrery" "chart-job" "enable-auth" "--command-timeout=1m") }}
{{- end }}
{{- if (.Values.audit).enabled }}
{{- $reads := list }}
{{- range .Values.audit.reads }}{{ $reads = append $reads (print "--reads=" .) }}{{ end }}
{{- $steps = append $steps (concat (list "orrery" "audit" "enable" "--command-timeout=1m") ($reads | default (list "--no-reads"))) }}
{{- end }}
{{- if $steps }}
{{- $pod := include "orrery.jobPod" (dict "root" . "purpose" "members" "steps" $steps) }}
---
# Readmits removed members, and enables authentication and auditing. As a hook it would run only after `--wait`
# has waited for these members. The revision is always 1 under `helm template`, so the name depends on the pod too.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "orrery.name" . }}-members-{{ print .Release.Revision $pod | sha256sum | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template: {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
