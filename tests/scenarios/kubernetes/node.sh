#!/usr/bin/env bash
# Runs a Kubernetes of one node, with DNS, in the current directory. It imports the images in images.tar.
# node.py starts it in a sandbox's network, as process 1 of new namespaces. Everything ends with it.
set -euo pipefail
[[ $$ == 1 ]] || { echo "node.sh: only node.py may start this" >&2; exit 2; }
readonly ADDRESS=10.77.0.1 SERVICES=10.78.0.0/24 PODS=10.79.0.0/24 LOGS=$1
export HOME=$PWD KUBECONFIG=$PWD/kubeconfig

start() { "$@" >"$LOGS/$1.log" 2>&1 & }

retry() {
    for _ in {1..180}; do
        "$@" &>/dev/null && return
        sleep 1
    done
    "$@"
}

isolate() {
    local pair name
    # These copies would keep other FUSE mounts alive after their owners unmount them.
    awk '$3 ~ /^fuse(\.|$)/ {print $2}' /proc/mounts | xargs -r umount -lcin
    ip addr add "$ADDRESS/32" dev lo

    mkdir lib log cni
    mount -t tmpfs none /run
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount -t cgroup2 none /sys/fs/cgroup

    # kubelet would set these for the whole machine, so it gets copies.
    for pair in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        name=${pair%=*}
        echo "${pair#*=}" >"/run/${name//\//.}"
        mount --bind "/run/${name//\//.}" "/proc/sys/$name"
    done
    mount --make-rshared /
}

start_api() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >tokens
    openssl genrsa -out accounts.key 2048
    install -m 600 /dev/stdin kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin}}]
clusters:
  - {name: test, cluster: {server: "https://$ADDRESS:6443", certificate-authority: $PWD/certs/apiserver.crt}}
users: [{name: admin, user: {token: "$token"}}]
END

    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --bind-address=$ADDRESS \
        --advertise-address=$ADDRESS --service-cluster-ip-range=$SERVICES --token-auth-file=tokens \
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
        --service-account-issuer=https://kubernetes.default.svc --authorization-mode=RBAC \
        --allow-privileged --kubelet-preferred-address-types=InternalIP
}

start_containerd() {
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "$PWD/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/idle:1"
restrict_oom_score_adj = true
disable_cgroup = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
END
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "$PODS"}}]}
END

    start containerd -c containerd.toml
    retry ctr -n k8s.io images import images.tar
}

start_services() {
    cat >Corefile <<END
. {
    bind $ADDRESS
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
    }
    cache 5
}
END

    start coredns
    start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
        --flex-volume-plugin-dir="$PWD/flex" --service-account-private-key-file=accounts.key \
        --root-ca-file=certs/apiserver.crt
    start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
    start kube-proxy --kubeconfig=kubeconfig --proxy-mode=iptables --cluster-cidr=$PODS --oom-score-adj=0 \
        --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
}

start_kubelet() {
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: $ADDRESS
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: 0
resolvConf: ""
volumePluginDir: $PWD/flex
evictionHard: {nodefs.available: "0%"}
imageGCHighThresholdPercent: 100
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
# Ten kills of one container would otherwise take half an hour.
featureGates: {KubeletCrashLoopBackOffMax: true}
crashLoopBackOff: {maxContainerRestartPeriod: 1s}
END

    start kubelet --config=kubelet.yaml --kubeconfig=kubeconfig --node-ip=$ADDRESS
}

isolate
start_api
start_containerd
retry kubectl get --raw /readyz
start_kubelet
start_services
retry kubectl wait --for=condition=Ready "node/$HOSTNAME"
retry kubectl get serviceaccount default
touch ready
wait
