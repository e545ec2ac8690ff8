{{- with .Values.workers.autoscaling }}
{{- if .enabled }}
{{- $name := include "farfork.name" $ }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{- include "farfork.metadata" (list $ "-worker") | nindent 2 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: StatefulSet, name: {{ $name }}-worker }
  minReplicas: {{ .minReplicas }}
  maxReplicas: {{ .maxReplicas }}
  metrics:
    # Every node reports the same value. With a target of 1 for each replica, it is the number of replicas.
    - type: Object
      object:
        describedObject: { apiVersion: v1, kind: Pod, name: {{ $name }}-voter-0 }
        metric: { name: farfork_cluster_workers_wanted }
        target: { type: AverageValue, averageValue: "1" }
  behavior:
    scaleDown: { stabilizationWindowSeconds: {{ .scaleDownAfterSeconds }} }
{{- end }}
{{- end }}
