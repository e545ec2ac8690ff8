#!/bin/bash
# Runs a command beside a one-host Kubernetes, both in new namespaces with no route to the outside. Needs root and cgroup v1.
# usage: lab.sh DIRECTORY COMMAND...    DIRECTORY has image.tar, and gets the logs
#
# 198.18.9.1 the host and CoreDNS    198.18.10.0/24 pods, with an MTU of 1400    198.18.11.0/24 Services    203.0.113.1 "the internet"
set -eu
if [ $$ -ne 1 ]; then
    [ -d /sys/fs/cgroup/memory ] || { echo "error: the test's Kubernetes needs a host with cgroup v1" >&2 && exit 1; }
    # The cgroups go below the caller's, so that its limits still hold.
    mapfile -t groups < <(awk -F: -v name="kubernetes-$$" '$2 != "" && $2 !~ /=/ { print "/sys/fs/cgroup/" $2 $3 "/" name }' /proc/self/cgroup)
    LAB=$(mktemp --directory)
    export LAB
    trap 'sleep 3; rm -rf "$LAB"; find "${groups[@]}" -depth -type d -delete' EXIT
    (
        for group in "${groups[@]}"; do
            mkdir "$group"
            for file in cpuset.cpus cpuset.mems; do [ ! -e "$group/$file" ] || cat "$group/../$file" >"$group/$file"; done
            echo "$BASHPID" >"$group/cgroup.procs"
        done
        exec timeout --foreground --signal KILL 2h unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$0" "$@"
    )
    exit
fi

trap 'exit 130' INT TERM
tools=${XDG_CACHE_HOME:-$HOME/.cache}/farfork
debian=$tools/kubernetes/debian/usr
caller=$PWD
logs=$(realpath "$1")
shift
export PATH=$tools/helm/bin:$tools/kubernetes/bin:$debian/bin:$debian/sbin:$PATH KUBECONFIG=$LAB/kubeconfig LAB_IMAGE=$logs/image.tar
export KUBECACHEDIR=$LAB/cache
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
cd "$LAB"

start() { "$@" >"$logs/$1.log" 2>&1 & }
wait_for() {
    for _ in $(seq 200); do "$@" >/dev/null 2>&1 && return || sleep 1; done
    echo "error: timed out waiting for $*; see $logs" >&2
    exit 1
}

hostname host-1
ip link add eth0 type veth peer eth1
ip address add 198.18.9.1/24 dev eth0
ip address add 203.0.113.1/32 dev lo
for link in lo eth0 eth1; do ip link set "$link" up; done
ip route add default dev eth0
umount --recursive /sys/fs/cgroup
for directory in /sys/fs/cgroup /run /var/lib /var/log /opt /usr/libexec; do mount -t tmpfs none "$directory"; done
awk -F: '$2 != "" && $2 !~ /=/ { print $2 }' /proc/self/cgroup | while read -r controller; do
    mount --mkdir -t cgroup -o "$controller" none "/sys/fs/cgroup/$controller"
done
mount --make-rshared /
# The kubelet would change these settings for the whole host.
for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}}; do
    [ ! -e "$setting" ] || { cat "$setting" >"${setting##*/}" && mount --bind "${setting##*/}" "$setting"; }
done

mkdir cni
echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": 1400,
    "ipam": {"type": "host-local", "subnet": "198.18.10.0/24"}}]}' >cni/pods.conflist
cat >containerd.toml <<END
version = 2
root = "$LAB/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
cni = { bin_dir = "$debian/lib/cni", conf_dir = "$LAB/cni" }
END
start containerd --config containerd.toml
start etcd --data-dir /run/etcd
openssl genrsa -out accounts.key 2048 2>/dev/null
echo 'test,admin,1,system:masters' >tokens
start kube-apiserver --allow-privileged --authorization-mode RBAC --etcd-servers http://127.0.0.1:2379 --cert-dir certs --token-auth-file tokens \
    --service-account-{key,signing-key}-file=accounts.key --service-account-issuer https://test --service-cluster-ip-range 198.18.11.0/24 \
    --advertise-address 198.18.9.1 --kubelet-preferred-address-types InternalIP
cat >kubeconfig <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "lab", "users": [{"name": "admin", "user": {"token": "test"}}],
 "clusters": [{"name": "lab", "cluster": {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": true}}],
 "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "admin"}}]}
END
chmod 600 kubeconfig

printf '#include <unistd.h>\nint main(void) { return pause(); }' | cc -static -x c -o pause -
tar -cf layer.tar pause
jq -n --arg layer "sha256:$(sha256sum layer.tar | cut -c1-64)" \
    '{architecture: "amd64", os: "linux", config: {Cmd: ["/pause"]}, rootfs: {type: "layers", diff_ids: [$layer]}}' >config.json
echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf pause.tar manifest.json config.json layer.tar
wait_for ctr version
for image in pause.tar "$LAB_IMAGE"; do ctr --namespace k8s.io images import "$image" >/dev/null; done

wait_for kubectl get --raw /readyz
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --service-account-private-key-file accounts.key \
    --root-ca-file certs/apiserver.crt
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
start kube-proxy --kubeconfig kubeconfig --proxy-mode iptables --masquerade-all --conntrack-max-per-core 0 --oom-score-adj 0
cat >Corefile <<END
.:53 {
    bind 198.18.9.1
    kubernetes cluster.local {
        kubeconfig kubeconfig lab
        ttl 30
    }
    cache 30
}
END
start coredns
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: { memory.available: 1Mi }
failSwapOn: false
imageGCHighThresholdPercent: 100
oomScoreAdj: 0
clusterDNS: [198.18.9.1]
clusterDomain: cluster.local
resolvConf: /dev/null
END
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --root-dir "$LAB/kubelet" --node-ip 198.18.9.1
for volume in $(seq 16); do
    mkdir -m 777 "volume-$volume"
    echo "{\"apiVersion\": \"v1\", \"kind\": \"PersistentVolume\", \"metadata\": {\"name\": \"volume-$volume\"}, \"spec\":
        {\"capacity\": {\"storage\": \"50Gi\"}, \"accessModes\": [\"ReadWriteOnce\"], \"hostPath\": {\"path\": \"$LAB/volume-$volume\"}}}"
done | kubectl create --filename - >/dev/null
wait_for kubectl wait --for condition=Ready node/host-1 --timeout 1s
wait_for kubectl get serviceaccount default
echo "Kubernetes is ready after $SECONDS s"

# The kubelet deletes a pod's log with the pod.
mkdir /var/log/kept
while sleep 2; do cp --recursive --link --no-clobber /var/log/pods/. /var/log/kept 2>/dev/null || true; done &
cd "$caller"
status=0
"$@" || status=$?
rm -rf "$logs/pods"
cp --recursive /var/log/kept "$logs/pods"
exit "$status"
