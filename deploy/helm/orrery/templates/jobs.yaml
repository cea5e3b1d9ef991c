{{- if and .Values.membershipJobs.enabled .Values.replicas }}
{{- $set := list "orrery" "members" "set" "--if-needed" (include "orrery.members" .) }}
{{- $endpoints := include "orrery.endpoints" . }}
# Removes members before their pods stop. If that fails, so does the upgrade. The ConfigMap still has the
# previous list, so an upgrade that does not shrink the cluster goes ahead without a quorum.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "orrery.name" . }}-shrink
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    spec:
      {{- $command := concat $set (list "--previous=/config/members" "--timeout=2m") }}
      {{- include "orrery.clientPod" (dict "root" . "command" $command "endpoints" $endpoints) | nindent 6 }}
---
# Readmits removed members if the cluster was not running before this revision. As a hook it would run only
# after `--wait` has waited for these members.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "orrery.name" . }}-members-{{ .Release.Revision }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
spec:
  backoffLimit: 10
  template:
    spec:
      {{- include "orrery.clientPod" (dict "root" . "command" (append $set "--timeout=1h") "endpoints" $endpoints) | nindent 6 }}
{{- end }}
