{{/* The prefix of all names. It leaves room for the suffixes that StatefulSets and CronJobs add. */}}
{{- define "farfork.name" -}}
{{- $name := ternary .Release.Name (printf "%s-farfork" .Release.Name) (contains "farfork" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,43}$" $name) -}}
{{- fail "the release's name must begin with a letter, and have no dots and at most 36 characters" -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* Selects the pods of all nodes. */}}
{{- define "farfork.selector" -}}
app.kubernetes.io/name: farfork
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Takes the root context and a suffix of the name. */}}
{{- define "farfork.metadata" -}}
{{- $root := first . -}}
name: {{ include "farfork.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "farfork.selector" $root | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{- define "farfork.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* The part of a pod's spec that all pods share. Takes the root context and the values of a role. */}}
{{- define "farfork.placement" -}}
enableServiceLinks: false
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux" "kubernetes.io/arch" "amd64") (default dict (last .).nodeSelector) | toJson }}
tolerations: {{ toJson (last .).tolerations }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "farfork.unprivileged" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}

{{- define "farfork.voterPods" -}}
{{- range until (int .Values.voters.replicas) }} {{ include "farfork.name" $ }}-voter-{{ . }}{{ end -}}
{{- end }}

{{/* An account that may run commands in the voters. Takes the root context, a suffix of the name, and annotations. */}}
{{- define "farfork.execAccount" -}}
{{- $root := first . -}}
{{- $name := print (include "farfork.name" $root) (index . 1) -}}
{{- $metadata := printf "%s\nannotations: %s" (include "farfork.metadata" (initial .)) (toJson (last .)) | nindent 2 -}}
{{- $pods := include "farfork.voterPods" $root | trim | splitList " " | toJson -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- $metadata }}
rules:
  - { apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ $pods }} }
  - { apiGroups: [""], resources: [pods/exec], verbs: [create, get], resourceNames: {{ $pods }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ $root.Release.Namespace | quote }} }
{{- end }}

{{/* The spec of a pod that runs a command in a ready voter. Takes the root context, the account's suffix, and the command. */}}
{{- define "farfork.execPod" -}}
{{- $root := first . -}}
{{ include "farfork.placement" (list $root $root.Values.voters) }}
restartPolicy: Never
serviceAccountName: {{ include "farfork.name" $root }}{{ index . 1 }}
securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: { type: RuntimeDefault } }
containers:
  - name: kubectl
    {{- include "farfork.image" $root | nindent 4 }}
    securityContext: {{- include "farfork.unprivileged" $root | nindent 6 }}
    resources: { requests: { cpu: 10m }, limits: { memory: 256Mi } }
    command:
      - sh
      - -c
      - |
        for pod in{{ include "farfork.voterPods" $root }}; do
          ready=$(kubectl get pod "$pod" --output 'jsonpath={.status.containerStatuses[?(@.name=="node")].ready}')
          [ "$ready" != true ] || exec kubectl exec "$pod" --container node -- "$@"
        done
        echo "error: no voter is ready" >&2
        exit 1
      - sh
    {{- /* Kubernetes expands $(NAME) in arguments. */}}
    args: {{ last . | toJson | replace "$" "$$" }}
{{- end }}
