{{- if not .Values.existingSecret }}
{{- $name := include "farfork.name" . }}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- if and (not $existing) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-voter-0" $name)) }}
{{- fail (printf "the volumes of an earlier cluster exist, but not its Secret %s: set existingSecret, or delete the volume claims" $name) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "farfork.metadata" (list . "") | nindent 2 }}
  annotations:
    # The volumes outlive the release, and the CA's key in them needs this passphrase.
    helm.sh/resource-policy: keep
# A tool that renders the chart without reading the cluster then fails, instead of replacing the passphrase.
immutable: true
data:
  {{- range list "ca-passphrase" "join-secret" }}
  {{ . }}: {{ get $existing . | default (randAlphaNum 48 | b64enc) }}
  {{- end }}
{{- end }}
