{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{ include "farfork.execAccount" (list . "-test" (merge (dict "helm.sh/hook-weight" "-1") $hook)) }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "farfork.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  annotations: {{ toJson $hook }}
spec: {{- include "farfork.execPod" (list . "-test" (list "sh" "-c" (.Files.Get "test.sh"))) | nindent 2 }}
