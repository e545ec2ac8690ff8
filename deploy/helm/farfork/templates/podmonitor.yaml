{{- with .Values.monitoring.podMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- mergeOverwrite (include "farfork.metadata" (list $ "") | fromYaml) (dict "labels" (default dict .labels)) | toYaml | nindent 2 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "farfork.selector" $ | nindent 6 }}
  podMetricsEndpoints:
    - { port: monitor, interval: {{ .interval }} }
{{- end }}
{{- end }}
