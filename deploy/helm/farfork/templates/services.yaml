{{- range $port, $listener := pick .Values "https" "gateway" }}
{{- if $listener.enabled }}
{{- $isApi := eq $port "https" }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "farfork.metadata" (list $ (ternary "" "-gateway" $isApi)) | nindent 2 }}
  annotations: {{ toJson $listener.service.annotations }}
spec:
  type: {{ $listener.service.type }}
  selector:
    {{- include "farfork.selector" $ | nindent 4 }}
    {{- if $isApi }}
    # Only voters manage users and nodes.
    app.kubernetes.io/component: voter
    {{- end }}
  ports:
    - { name: {{ $port }}, port: {{ $listener.service.port }}, targetPort: {{ $port }} }
{{- end }}
{{- end }}
