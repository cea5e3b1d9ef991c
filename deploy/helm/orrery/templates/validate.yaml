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
