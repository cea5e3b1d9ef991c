{{- $name := include "orrery.name" . }}
{{- $scheme := include "orrery.scheme" . }}
{{- $host := printf "$(POD_NAME).%s" (include "orrery.domain" .) }}
{{- $backup := include "orrery.backupURL" . }}
{{- $restoreFrom := include "orrery.restoreURL" . }}
{{- /* The first key encrypts. */}}
{{- $backupKeys := list }}
{{- if $backup }}{{ $backupKeys = list (include "orrery.backupKeySecret" .) }}{{ end }}
{{- if $restoreFrom }}{{ $backupKeys = append $backupKeys .Values.restoreFrom.keySecret }}{{ end }}
{{- if $backupKeys }}{{ $backupKeys = concat $backupKeys .Values.backup.otherKeySecrets | uniq }}{{ end }}
{{- $certificates := .Values.tls.enabled | ternary (list "server" "peer" "client") list }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "orrery.labels" . | nindent 4 }}
  {{- if include "orrery.hasSetup" . }}
  annotations:
    orrery/settings: {{ include "orrery.record" . | quote }}
  {{- end }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No member is ready until a quorum runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "orrery.releaseSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "orrery.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations: {{ .Values.podAnnotations | default dict | toJson }}
    spec:
      {{- include "orrery.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      serviceAccountName: {{ quote $name }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      affinity: {{ .Values.affinity | default dict | toJson }}
      topologySpreadConstraints:
        {{- range $key, $action := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.nodes }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $action }}
          labelSelector:
            matchLabels: {{- include "orrery.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: orrery
          {{- include "orrery.container" (list . .Values.image.tag) | nindent 10 }}
          # Security scanners look for a process named `etcd`, and for flags in this form.
          command:
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/orrery/data
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --advertise-client-urls={{ $scheme }}://{{ $host }}:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --initial-advertise-peer-urls={{ $scheme }}://{{ $host }}:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --quota-backend-bytes={{ int64 .Values.quotaBackendBytes }}
            - --enable-ui={{ .Values.ui }}
            {{- with .Values.autoCompactionRetention }}
            - {{ print "--auto-compaction-retention=" . | toYaml }}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - --cert-file=/tls/server/tls.crt
            - --key-file=/tls/server/tls.key
            - --trusted-ca-file=/tls/server/ca.crt
            - --client-cert-auth=true
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            - --peer-client-cert-auth=true
            # The addresses of pods change, so peers are identified by their common name.
            - {{ include "orrery.peerNames" . | print "--peer-cert-allowed-cn=" | replace "$" "$$" | toYaml }}
            - --peer-skip-client-san-verification=true
            {{- else }}
            - --join-token-file=/join/token
            {{- end }}
            {{- if .Values.encryption.enabled }}
            - --encryption-key-file=/encryption-key/key
            - --encrypt-with={{ .Values.encryption.with }}
            {{- with .Values.encryption.kms }}
            - {{ printf "--encryption-kms=%s" . | quote }}
            {{- end }}
            {{- end }}
            {{- if (.Values.audit).enabled }}
            - --audit-log-dir=/var/lib/orrery/audit
            - --audit-log-stdout={{ not (empty .Values.audit.stdout) }}
            - --audit-log-bytes={{ .Values.audit.size | default "256Mi" }}
            {{- end }}
            {{- with $restoreFrom }}
            - {{ print "--restore-from=" . | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Variables instead of flags, because images of earlier releases only warn about them.
            - {name: ETCD_MEMBERS_FILE, value: /config/members}
            - {name: ETCD_RESTORE_FILE, value: /config/restore}
            {{- if and (not .Values.encryption.enabled) (eq .Values.encryption.with "none") }}
            # Allows an encrypted cluster's backup to be restored in plaintext.
            - {name: ETCD_ENCRYPT_WITH, value: none}
            {{- end }}
            {{- with (.Values.zones).region }}
            - {name: ETCD_REGION, value: {{ quote . }}}
            - name: ETCD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ $.Values.zones.podLabel | default "topology.kubernetes.io/zone" }}']"}}
            {{- end }}
            {{- if $backup }}
            # Variables, so that `kubectl exec -- orrery backup` finds the backup too.
            - {name: ETCD_BACKUP_TO, value: {{ quote $backup }}}
            {{- end }}
            {{- if $backupKeys }}
            - {name: ETCD_BACKUP_KEY_FILE, value: /backup-key/key}
            {{- with rest $backupKeys }}
            - {name: ETCD_BACKUP_OTHER_KEY_FILES, value: "/backup-key/other-{{ join ",/backup-key/other-" . }}"}
            {{- end }}
            - {name: ETCD_BACKUP_RETENTION_DAYS, value: {{ int64 .Values.backup.retentionDays | quote }}}
            {{- end }}
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://{{ $host }}:2379"}
            {{- include "orrery.clientEnv" (list . true) | nindent 12 }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # /livez needs no quorum. A start may replay the log or convert a large store.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            failureThreshold: 3600
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/orrery}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /config, readOnly: true}
            {{- range $certificates }}
            - {name: {{ . }}, mountPath: /tls/{{ . }}, readOnly: true}
            {{- else }}
            - {name: join, mountPath: /join, readOnly: true}
            {{- end }}
            {{- if $backupKeys }}
            - {name: backup-key, mountPath: /backup-key, readOnly: true}
            {{- end }}
            {{- if .Values.encryption.enabled }}
            - {name: encryption-key, mountPath: /encryption-key, readOnly: true}
            {{- end }}
            {{- if .Values.backup.existingClaim }}
            - {name: backup, mountPath: /backup}
            {{- end }}
            {{- if (.Values.restoreFrom).existingClaim }}
            - {name: restore-from, mountPath: /restore-from, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
        {{- with .Values.extraContainers }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ quote $name }}}}
        # Mode 288 is 0440.
        {{- range $certificates }}
        - {name: {{ . }}, secret: {secretName: {{ include "orrery.tlsSecret" (list $ .) | quote }}, defaultMode: 288}}
        {{- else }}
        - {name: join, secret: {secretName: {{ $name }}-join, defaultMode: 288}}
        {{- end }}
        {{- if $backupKeys }}
        - name: backup-key
          projected:
            defaultMode: 288
            sources:
              - secret: {name: {{ first $backupKeys | quote }}, items: [{key: key, path: key}]}
              {{- range rest $backupKeys }}
              - secret: {name: {{ quote . }}, items: [{key: key, path: other-{{ . }}}]}
              {{- end }}
        {{- end }}
        {{- if .Values.encryption.enabled }}
        - {name: encryption-key, secret: {secretName: {{ include "orrery.encryptionKeySecret" . | quote }}, defaultMode: 288}}
        {{- end }}
        {{- with .Values.backup.existingClaim }}
        - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with (.Values.restoreFrom).existingClaim }}
        - {name: restore-from, persistentVolumeClaim: {claimName: {{ quote . }}, readOnly: true}}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
