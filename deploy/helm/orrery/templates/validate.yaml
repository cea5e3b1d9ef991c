{{- /* Rejects values that contradict each other. */}}
{{- $tls := .Values.tls }}
{{- if and (not .Values.encryption.enabled) (or .Values.encryption.keySecret .Values.encryption.kms) }}
{{- fail "encryption.keySecret and encryption.kms need encryption.enabled=true" }}
{{- end }}
{{- if and (or $tls.issuerRef $tls.peerIssuerRef) (ne $tls.source "cert-manager") }}
{{- fail "tls.issuerRef and tls.peerIssuerRef need tls.source=cert-manager" }}
{{- end }}
{{- if and $tls.peerCommonNames (ne $tls.source "existing") }}
{{- fail "tls.peerCommonNames needs tls.source=existing" }}
{{- end }}
{{- if and (or $tls.extraNames $tls.extraIPs) (eq $tls.source "existing") }}
{{- fail "tls.extraNames and tls.extraIPs cannot change existing certificates" }}
{{- end }}
{{- if and (or (.Values.audit).reads (.Values.audit).stdout) (not (.Values.audit).enabled) }}
{{- fail "audit.reads and audit.stdout need audit.enabled=true" }}
{{- end }}
{{- with .Values.restoreFrom }}
{{- if and .url .existingClaim }}
{{- fail "restoreFrom.url and restoreFrom.existingClaim are mutually exclusive" }}
{{- end }}
{{- if and (or .url .existingClaim) (not .keySecret) }}
{{- fail "restoreFrom needs keySecret, a Secret with the key of that backup" }}
{{- end }}
{{- if or (and .url (eq (trimSuffix "/" (toString .url)) (trimSuffix "/" $.Values.backup.url))) (and .existingClaim (eq (toString .existingClaim) $.Values.backup.existingClaim)) }}
{{- fail "backup names the same store as restoreFrom, so this cluster would write to it" }}
{{- end }}
{{- end }}
{{- if and (include "orrery.isSubchart" .) (not (include "orrery.hasSetup" .)) }}
{{- $name := include "orrery.name" . }}
{{- range $pod := splitList "," (include "orrery.members" .) | compact }}
{{- with lookup "v1" "Pod" $.Release.Namespace $pod }}
{{- if not (hasKey .metadata.labels "orrery/cluster") }}
{{- fail (printf "without the setup job, the Services would drop running pods; run `kubectl label pod %s orrery/cluster=%s`, and the same for the other members" $pod $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $tls.enabled (ne $tls.source "existing") }}
{{- $secrets := dict }}
{{- range list "server" "peer" "client" }}{{ $_ := set $secrets (include "orrery.tlsSecret" (list $ .)) true }}{{ end }}
{{- if lt (len $secrets) 3 }}
{{- fail "tls.serverSecret, tls.peerSecret and tls.clientSecret must differ, unless tls.source=existing" }}
{{- end }}
{{- end }}
{{- with (.Values.multiCluster).releases }}
{{- $name := include "orrery.name" $ }}
{{- $replicas := dict }}
{{- range . }}
{{- if hasKey $replicas .name }}{{ fail (printf "multiCluster.releases lists %s twice" .name) }}{{ end }}
{{- $_ := set $replicas .name (int .replicas) }}
{{- end }}
{{- if not (hasKey $replicas $name) }}
{{- fail (printf "multiCluster.releases must list this release, whose name is %s" $name) }}
{{- end }}
{{- if not (has (int $.Values.replicas) (list 0 (get $replicas $name))) }}
{{- fail (printf "replicas must be %d, as in multiCluster.releases, or 0" (get $replicas $name)) }}
{{- end }}
{{- if not ($.Values.zones).region }}
{{- fail "multiCluster needs zones.region" }}
{{- end }}
{{- if not (and $tls.enabled (or (eq $tls.source "existing") (and $tls.issuerRef $tls.peerIssuerRef))) }}
{{- fail "multiCluster needs TLS with common CAs: tls.source=existing, or tls.issuerRef and tls.peerIssuerRef" }}
{{- end }}
{{- if or $.Values.backup.existingClaim (hasPrefix "file:" $.Values.backup.url) (and $.Values.backup.url (not $.Values.backup.keySecret)) }}
{{- fail "with multiCluster, a backup needs the same object store in backup.url and the same key in backup.keySecret in every release" }}
{{- end }}
{{- end }}
