{{- with .Values.backups }}
{{- if .schedule }}
{{ include "farfork.execAccount" (list $ "-backup" dict) }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "farfork.metadata" (list $ "-backup") | nindent 2 }}
spec:
  schedule: {{ quote .schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        spec: {{- include "farfork.execPod" (list $ "-backup" (list "farfork" "backup" .destination (print "--keep=" .keep))) | nindent 10 }}
{{- end }}
{{- end }}
