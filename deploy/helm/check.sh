#!/bin/sh
# Lints the chart with each of its features, and checks that it refuses invalid values. Needs no cluster.
set -eu
chart=$(dirname "$0")/farfork
export KUBECONFIG=/dev/null
count=0

fail() {
    printf 'error: chart: %s\n%s\n' "$1" "$output" >&2
    exit 1
}

renders() { # renders VALUES TEXT
    output=$(helm lint --strict --kube-version 1.34.0 "$chart" --set "$1" 2>&1) || fail "$1 does not pass the linter"
    output=$(helm template farfork --kube-version 1.34.0 "$chart" --set "$1" 2>&1) || fail "$1 does not render"
    printf %s "$output" | grep -qF -- "$2" || fail "$1 does not give $2"
    count=$((count + 1))
}

refuses() { # refuses VALUES TEXT
    ! output=$(helm template farfork --kube-version 1.34.0 "$chart" --set "$1" 2>&1) || fail "$1 is accepted"
    printf %s "$output" | grep -qF -- "$2" || fail "the error for $1 does not name $2"
    count=$((count + 1))
}

version=$("$chart/../../package/release.sh" version)
renders cpu=auto "farfork:$version"
renders voters.replicas=5,onePodPerHost=false 'voters: "5"'
renders privileged=false,guestNetwork.enabled=false 'fsGroup: 65532'
renders 'existingSecret=own,image.pullSecrets={pull}' 'secretName: "own"'
renders bucket.url=s3://a/b,bucket.credentialsSecret=aws --store-bucket=s3://a/b
renders https.tlsSecret=a,gateway.enabled=true,gateway.tlsSecret=b --e2b-key=/etc/farfork/e2b/tls.key
renders workers.autoscaling.enabled=true farfork_cluster_workers_wanted
renders monitoring.podMonitor.enabled=true,monitoring.podMonitor.labels.team=a 'team: a'
# shellcheck disable=SC2016
renders 'backups.schedule=@daily,backups.destination=s3://a/$(b) "c"' '"s3://a/$$(b) \"c\""'
renders podAnnotations=null,voters.resources=null,voters.nodeSelector=null,workers.extraArgs=null 'kind: StatefulSet'
renders 'guestNetwork.closed={203.0.113.0/24}' --guest-close=34.118.224.0/20
router=guestNetwork.router=true
renders "$router,privileged=false" --guest-router
! printf %s "$output" | grep -qE -- '--guest-(network|nat)|privileged: true' || fail "the router is given taps or privileges"
renders "$router,guestNetwork.open={10.96.0.9/32}" --guest-open=10.96.0.9/32
renders "$router,guestNetwork.proxySecret=proxy" 'FARFORK_GUEST_PROXY, valueFrom: { secretKeyRef: { name: "proxy", key: url } }'
renders "$router,guestNetwork.proxySecret=proxy,guestNetwork.proxyByName=true" --guest-proxy-by-name
# `helm upgrade --reuse-values` of an older release lacks these values.
renders guestNetwork.router=null,guestNetwork.proxySecret=null,guestNetwork.proxyByName=null --guest-nat
refuses "$router,guestNetwork.enabled=false" guestNetwork.enabled=true
refuses "$router,guestNetwork.range=10.90.0.0/16" 'is for taps'
refuses guestNetwork.proxySecret=proxy guestNetwork.router=true
refuses "$router,guestNetwork.proxySecret=http://proxy.example" proxySecret
refuses "$router,guestNetwork.proxyByName=true" guestNetwork.proxySecret
refuses "$router,workers.extraArgs={--guest-proxy=http://proxy.example}" extraArgs
refuses image.repository=registry.example/farfork:1 repository
refuses voters.resources.limit.memory=8Gi limit
refuses 'workers.extraArgs={--cpu=soft}' extraArgs
refuses workers.autoscaling.minReplicas=11 maxReplicas
mounted='backups.schedule=@daily,backups.destination=/b,extraVolumeMounts[0].name=b,extraVolumeMounts[0].mountPath=/b,extraVolumes[0].name=b'
renders "$mounted,extraVolumes[0].persistentVolumeClaim.claimName=b" 'kind: CronJob'
refuses "$mounted,extraVolumes[0].emptyDir.medium=Memory" 'lost with their pod'
refuses voters.replicas=2 replicas
refuses worker.replicas=2 worker
refuses voters.storage.size=50GB size
refuses 'guestNetwork.open={10.96.0.300/32}' open
refuses bucket.url=a/b url
refuses privileged=false guestNetwork.enabled
refuses gateway.enabled=true gateway.tlsSecret
refuses backups.schedule=@daily backups.destination
refuses backups.schedule=@daily,backups.destination=/tmp/backups extraVolumeMounts
echo "chart: $count sets of values checked"
python3 "$chart/../check_upgrade.py"
