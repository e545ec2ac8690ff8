{{- /* Rules that involve several values, or the running cluster. */}}
{{- with .Values }}
{{- if and (not .privileged) (eq .cpu "kvm") }}
{{- fail "cpu=kvm needs privileged=true" }}
{{- end }}
{{- if and (not .privileged) .guestNetwork.enabled (not .guestNetwork.router) }}
{{- fail "a guest network with taps needs privileged=true: set guestNetwork.router=true, or guestNetwork.enabled=false" }}
{{- end }}
{{- with .guestNetwork }}
{{- if and .router (not .enabled) }}
{{- fail "guestNetwork.router needs guestNetwork.enabled=true" }}
{{- end }}
{{- if and .router (ne .range "198.19.0.0/17") }}
{{- fail "guestNetwork.range is for taps, and conflicts with guestNetwork.router: leave it at its default, 198.19.0.0/17" }}
{{- end }}
{{- if and .proxySecret (not .router) }}
{{- fail "guestNetwork.proxySecret needs guestNetwork.router=true, because traffic from taps cannot use a proxy" }}
{{- end }}
{{- if and .proxyByName (not .proxySecret) }}
{{- fail "guestNetwork.proxyByName needs guestNetwork.proxySecret" }}
{{- end }}
{{- end }}
{{- if and .gateway.enabled (not .gateway.tlsSecret) (not .gateway.plainHttp) }}
{{- fail "the gateway needs gateway.tlsSecret, or gateway.plainHttp=true behind a proxy that terminates TLS" }}
{{- end }}
{{- if gt (int .workers.autoscaling.minReplicas) (int .workers.autoscaling.maxReplicas) }}
{{- fail "workers.autoscaling.minReplicas is above maxReplicas" }}
{{- end }}
{{- range concat (default list .voters.extraArgs) (default list .workers.extraArgs) }}
{{- if regexMatch "^--(log|listen|monitor|cpu|on-stop|preserve-timeout|join-secret-file|guest-network|guest-nat|guest-router|guest-proxy|guest-proxy-by-name|store-bucket|https|e2b)(=|$)" . }}
{{- fail (printf "extraArgs has %s, which the chart sets from its values" .) }}
{{- end }}
{{- end }}
{{- if ne (empty .backups.schedule) (empty .backups.destination) }}
{{- fail "set both backups.schedule and backups.destination" }}
{{- end }}
{{- $isDurable := not (hasPrefix "/" .backups.destination) }}
{{- $temporary := list }}
{{- range .extraVolumes }}
{{- if or (hasKey . "emptyDir") (hasKey . "ephemeral") }}
{{- $temporary = append $temporary .name }}
{{- end }}
{{- end }}
{{- range .extraVolumeMounts }}
{{- if not (has .name $temporary) }}
{{- $isDurable = or $isDurable (hasPrefix (print (clean .mountPath) "/") (print (clean $.Values.backups.destination) "/")) }}
{{- end }}
{{- end }}
{{- if not $isDurable }}
{{- fail "backups.destination is on no lasting volume of extraVolumeMounts, so backups would be lost with their pod" }}
{{- end }}
{{- end }}
{{- /* Nodes of different log formats cannot form a cluster, so a rollout must not change the format. */}}
{{- $prefix := include "farfork.name" . }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $prefix }}
{{- $new := index $.Chart.Annotations "farfork-log-format" | int }}
{{- /* The first chart of 1.0.0 does not record its format, which is 7. Earlier charts have older formats, which count as 0. */}}
{{- $version := dig "metadata" "labels" "app.kubernetes.io/version" "" . }}
{{- $old := dig "data" "log-format" (ternary 7 0 (eq $version "1.0.0")) . | int }}
{{- if lt $new $old }}
{{- fail (printf "the nodes' data has log format %d, which the program of this chart (log format %d) cannot read: use a newer chart" $old $new) }}
{{- end }}
{{- $voters := lookup "apps/v1" "StatefulSet" $.Release.Namespace (print $prefix "-voter") }}
{{- $workers := lookup "apps/v1" "StatefulSet" $.Release.Namespace (print $prefix "-worker") }}
{{- if and (gt $new $old) (or $voters $workers) }}
{{- $stop := printf "kubectl -n %s delete statefulset %s-voter %s-worker --cascade=foreground" $.Release.Namespace $prefix $prefix }}
{{- fail (printf "this chart has log format %d, and the nodes have an older one, so they cannot be upgraded one at a time. First stop all nodes with `%s`, which pauses their machines and keeps their data. Then repeat this upgrade, which starts the nodes and resumes the machines" $new $stop) }}
{{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (print (include "farfork.name" .) "-voter") }}
{{- if le (mul 2 $.Values.voters.replicas) (int64 .spec.replicas) }}
{{- fail (printf "voters.replicas=%v is no majority of the present %v voters, so the cluster would lose its quorum" $.Values.voters.replicas .spec.replicas) }}
{{- end }}
{{- if ne (empty .spec.template.spec.securityContext.runAsUser) $.Values.privileged }}
{{- fail "privileged cannot be changed, because the data belongs to another user: restore a backup into a new release" }}
{{- end }}
{{- /* A rollout ignores unready pods of lower ordinals, and disruption budgets do not apply to it. */}}
{{- $unready := list }}
{{- range until (int .spec.replicas) }}
{{- $name := printf "%s-voter-%d" (include "farfork.name" $) . }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $name }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}
{{- $unready = append $unready $name }}
{{- end }}
{{- end }}
{{- if and $unready (ne (int $.Values.forceRevision) $.Release.Revision) }}
{{- fail (printf "an upgrade could cost the cluster its quorum, because these voters are not ready: %s. Wait for them, or add --set forceRevision=%d if this upgrade repairs them" (join ", " $unready) $.Release.Revision) }}
{{- end }}
{{- end }}
