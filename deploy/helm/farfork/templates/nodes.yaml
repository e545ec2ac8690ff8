{{- $name := include "farfork.name" . }}
{{- $voters := printf "--voters=%s-voter.%s.svc:7117" $name .Release.Namespace }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "farfork.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccountAnnotations }}
automountServiceAccountToken: false
---
# Outside the pods' template, so that a change of the number restarts no voter.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "farfork.metadata" (list . "") | nindent 2 }}
data:
  voters: {{ quote .Values.voters.replicas }}
  # For the checks of the next upgrade.
  log-format: {{ index .Chart.Annotations "farfork-log-format" | quote }}
{{- range $role, $set := dict "voter" .Values.voters "worker" .Values.workers }}
{{- with $ }}
{{- $isVoter := eq $role "voter" }}
{{- $metadata := include "farfork.metadata" (list . (print "-" $role)) | nindent 2 }}
{{- $selector := printf "%s\napp.kubernetes.io/component: %s" (include "farfork.selector" .) $role }}
{{- $hasHttps := and $isVoter .Values.https.enabled }}
{{- $certificates := dict "https" (and $hasHttps .Values.https.tlsSecret) "e2b" (and .Values.gateway.enabled .Values.gateway.tlsSecret) }}
---
apiVersion: v1
kind: Service
metadata: {{- $metadata }}
spec:
  clusterIP: None
  # Voters become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - { name: peers, port: 7117, protocol: UDP }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- $metadata }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $selector | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- $metadata }}
spec:
  {{- if or $isVoter (not $set.autoscaling.enabled) }}
  replicas: {{ $set.replicas }}
  {{- else }}
  {{- /* Without the field, turning autoscaling on would leave one worker. The autoscaler does not start from 0. */}}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (print $name "-worker") }}
  replicas: {{ max 1 .spec.replicas }}
  {{- end }}
  {{- end }}
  serviceName: {{ $name }}-{{ $role }}
  # No voter is ready without a quorum. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ $set.storage.size }} } }
        {{- with $set.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
  template:
    metadata:
      labels: {{- $selector | nindent 8 }}
      {{- $annotations := dict "kubectl.kubernetes.io/default-container" "node" "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "run,tmp" }}
      {{- if not .Values.monitoring.podMonitor.enabled }}
      {{- $annotations = merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "7119") }}
      {{- end }}
      annotations: {{- mergeOverwrite $annotations (default dict .Values.podAnnotations) | toYaml | nindent 8 }}
    spec:
      {{- include "farfork.placement" (list . $set) | nindent 6 }}
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ add .Values.evacuationSeconds 60 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- if or (not .Values.privileged) .Values.guestNetwork.router }}
      securityContext:
        {{- if not .Values.privileged }}
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        {{- end }}
        {{- if .Values.guestNetwork.router }}
        # Lets the node relay guests' pings. It applies only to the pod, and Kubernetes allows it by default.
        sysctls: [{ name: net.ipv4.ping_group_range, value: {{ ternary "0 0" "65532 65532" .Values.privileged | quote }} }]
        {{- end }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- $sameHost := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "farfork.selector" . | fromYaml)) }}
          {{- if .Values.onePodPerHost }}
          # Only within a role: otherwise a pending worker would take the host of a voter that restarts.
          requiredDuringSchedulingIgnoredDuringExecution:
            - { topologyKey: kubernetes.io/hostname, labelSelector: { matchLabels: {{ fromYaml $selector | toJson }} } }
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, podAffinityTerm: {{ toJson $sameHost }} }]
      initContainers:
        - name: form
          {{- include "farfork.image" . | nindent 10 }}
          args:
            - cluster
            - form
            - --name=$(POD_NAME)
            - {{ $voters }}
            {{- if $isVoter }}
            # No voter creates a cluster while the first one has no address.
            - --voters={{ $name }}-voter-0.{{ $name }}-voter.{{ .Release.Namespace }}.svc:7117
            - --expect-voters=$(VOTERS)
            - --listen=$(POD_IP):7117
            - --ca-passphrase-file=/etc/farfork/secrets/ca-passphrase
            {{- else }}
            - --join-secret-file=/etc/farfork/secrets/join-secret
            {{- end }}
          env:
            - { name: VOTERS, valueFrom: { configMapKeyRef: { name: {{ $name }}, key: voters } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          resources: {{ toJson $set.resources }}
          securityContext:
            {{- include "farfork.unprivileged" . | nindent 12 }}
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: data, mountPath: /var/lib/farfork }
            - { name: secrets, mountPath: /etc/farfork/secrets, readOnly: true }
      containers:
        - name: node
          {{- include "farfork.image" . | nindent 10 }}
          args:
            - node
            - --log=json
            - --listen=$(POD_IP):7117
            - --monitor=0.0.0.0:7119
            - {{ $voters }}
            - --cpu={{ .Values.cpu }}
            - --on-stop=preserve
            - --preserve-timeout={{ .Values.evacuationSeconds }}s
            {{- if $isVoter }}
            - --join-secret-file=/etc/farfork/secrets/join-secret
            {{- end }}
            {{- if .Values.guestNetwork.enabled }}
            {{- if .Values.guestNetwork.router }}
            - --guest-router
            {{- else }}
            - --guest-network={{ .Values.guestNetwork.range }}
            - --guest-nat
            {{- end }}
            {{- if .Values.guestNetwork.proxyByName }}
            - --guest-proxy-by-name
            {{- end }}
            # The host stays closed even if its address is public, or in an open range. The image does the same for the API.
            - --guest-close=$(HOST_IP)/32
            {{- if .Values.guestNetwork.closeGkeServices }}
            - --guest-close=34.118.224.0/20
            {{- end }}
            {{- range .Values.guestNetwork.closed }}
            - --guest-close={{ . }}
            {{- end }}
            {{- range .Values.guestNetwork.open }}
            - --guest-open={{ . }}
            {{- end }}
            {{- end }}
            {{- with .Values.bucket.url }}
            - {{ print "--store-bucket=" . | quote }}
            {{- end }}
            {{- if $hasHttps }}
            - --https=0.0.0.0:7118
            {{- end }}
            {{- if .Values.gateway.enabled }}
            - --e2b=0.0.0.0:3000
            {{- with .Values.gateway.domain }}
            - {{ print "--e2b-domain=" . | quote }}
            {{- end }}
            {{- if .Values.gateway.plainHttp }}
            - --e2b-plain
            {{- end }}
            {{- end }}
            {{- range $listener, $secret := $certificates }}
            {{- if $secret }}
            - --{{ $listener }}-certificate=/etc/farfork/{{ $listener }}/tls.crt
            - --{{ $listener }}-key=/etc/farfork/{{ $listener }}/tls.key
            {{- end }}
            {{- end }}
            {{- range $set.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: HOME, value: /tmp }
            - { name: FARFORK_SOCKET, value: /run/farfork/node/farfork.sock }
            - { name: FARFORK_CA_PASSPHRASE_FILE, value: /etc/farfork/secrets/ca-passphrase }
            {{- with .Values.guestNetwork.proxySecret }}
            - { name: FARFORK_GUEST_PROXY, valueFrom: { secretKeyRef: { name: {{ quote . }}, key: url } } }
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with .Values.bucket.credentialsSecret }}
          envFrom: [{ secretRef: { name: {{ quote . }} } }]
          {{- end }}
          ports:
            - { name: peers, containerPort: 7117, protocol: UDP }
            - { name: monitor, containerPort: 7119 }
            {{- if $hasHttps }}
            - { name: https, containerPort: 7118 }
            {{- end }}
            {{- if .Values.gateway.enabled }}
            - { name: gateway, containerPort: 3000 }
            {{- end }}
          # A large store takes minutes to open, and the restart of a hung node kills its machines, so both probes are patient.
          startupProbe: { httpGet: { path: /livez, port: monitor }, periodSeconds: 2, failureThreshold: 900 }
          livenessProbe: { httpGet: { path: /livez, port: monitor }, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 12 }
          readinessProbe: { httpGet: { path: /readyz, port: monitor }, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 2 }
          # Services drop the pod meanwhile. If all pods terminate, voters outlast the workers, which need their quorum.
          lifecycle: { preStop: { sleep: { seconds: {{ ternary 5 3 $isVoter }} } } }
          resources: {{ toJson $set.resources }}
          securityContext:
            {{- if .Values.privileged }}
            privileged: true
            readOnlyRootFilesystem: true
            {{- else }}
            {{- include "farfork.unprivileged" . | nindent 12 }}
            # The default profiles forbid the namespaces and mounts of each machine's jail.
            seccompProfile: { type: Unconfined }
            appArmorProfile: { type: Unconfined }
            {{- end }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/farfork }
            - { name: run, mountPath: /run/farfork }
            - { name: tmp, mountPath: /tmp }
            {{- if $isVoter }}
            - { name: secrets, mountPath: /etc/farfork/secrets, readOnly: true }
            {{- end }}
            {{- range $listener, $secret := $certificates }}
            {{- if $secret }}
            - { name: {{ $listener }}, mountPath: /etc/farfork/{{ $listener }}, readOnly: true }
            {{- end }}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - { name: run, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
        - name: secrets
          secret:
            secretName: {{ .Values.existingSecret | default $name | quote }}
            defaultMode: 0400
            items:
              - { key: join-secret, path: join-secret }
              {{- if $isVoter }}
              - { key: ca-passphrase, path: ca-passphrase }
              {{- end }}
        {{- range $listener, $secret := $certificates }}
        {{- if $secret }}
        - { name: {{ $listener }}, secret: { secretName: {{ quote $secret }}, defaultMode: 0400 } }
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
{{- end }}
