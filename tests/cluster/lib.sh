# shellcheck shell=bash disable=SC2034
# Shared by the scripts in this directory. Sourced, not run.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
checkout=$(cd "$here/../.." && pwd)

# Holds all of a cluster's files. It must not be a tmpfs, because it stores container images. Keep
# the path short: a Unix socket path is limited to 107 bytes.
dir=${POSTROAD_CLUSTER_DIR:-/var/tmp/postroad-cluster}
# Built and downloaded binaries, kept between clusters.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/postroad/cluster
# Network namespaces. The node's contains the whole control plane. The other acts as a host outside
# the cluster.
node_ns=postroad-node
world_ns=postroad-world
# How many nodes `machine` may add. With the first node, this allows three replicas on separate
# nodes.
workers_max=2

# Addresses of the node, the external host on the same link, and this machine, which accesses the
# cluster as a user would.
node_ip=172.30.0.1
world_ip=172.30.0.9
host_ip=172.30.255.1
node_link_ip=172.30.255.2
pods=10.244.0.0/22
services=10.96.0.0/16
api_service_ip=10.96.0.1
node_ip6=fd30::1
world_ip6=fd30::9
host_ip6=fd30:255::1
node_link_ip6=fd30:255::2
pods6=fd30:244:1::/48
services6=fd30:96::/112
api_service_ip6=fd30:96::1

# Addresses and pod ranges of a node, by its number.
ip_of() { echo "172.30.0.$(($1 + 1))"; }
ip6_of() { echo "fd30::$(($1 + 1))"; }
pods_of() { echo "10.244.$1.0/24"; }
pods6_of() { echo "fd30:244:1:$(($1 + 1))::/64"; }

# by_family IPV4 IPV6: prints both, comma-separated, or only IPV6 in an IPv6-only cluster.
by_family() { if [ -e "$dir/ipv6-only" ]; then echo "$2"; else echo "$1,$2"; fi; }
# The addresses at which pods reach the API server and the DNS server.
primary_ip() { by_family "$node_ip" "$node_ip6" | cut -d, -f1; }

# select_node NUMBER: selects the node that the functions here and in node.sh act on. Node 0 runs
# the control plane.
select_node() {
    number=$1 node=local suffix='' node_dir=$dir
    [ "$1" -eq 0 ] || node=worker-$1 suffix=-$1 node_dir=$dir/worker-$1
    # Parent cgroup of the node's pods, so that `down` can tell them from unrelated cgroups.
    node_cgroup=postroad-cluster$suffix
}
select_node 0
# The binaries of the running cluster.
bin=$(cat "$dir/bin" 2>/dev/null) || true

# Servers are installed in directories that are normally only on root's PATH.
export PATH="$PATH:/usr/sbin:/sbin:/usr/local/go/bin"

say() { printf '%s %s\n' "$(date +%H:%M:%S)" "$*" >&2; }

# `ip netns exec` would mount a new /sys, which hides the cgroups from the kubelet.
in_node() { nsenter --net="/var/run/netns/$node_ns$suffix" "$@"; }

# start NAME COMMAND...: starts a daemon in the node's namespace. Every step uses `exec`, so the
# recorded PID is the daemon's own.
start() {
    local name=$1
    shift
    (exec 9>&-; exec nsenter --net="/var/run/netns/$node_ns$suffix" setsid "$@" >"$dir/log/$name" 2>&1 </dev/null) &
    echo $! >"$dir/pid/$name"
}

# runs NAME: tests whether the daemon is running. A PID reused by another process does not count.
runs() { [ -s "$dir/pid/$1" ] && grep -qzF "$dir" "/proc/$(cat "$dir/pid/$1")/cmdline" 2>/dev/null; }
gone() { ! runs "$1"; }

# stop NAME...: kills these daemons and waits for them to exit.
stop() {
    local name
    for name in "$@"; do
        gone "$name" || kill -KILL "$(cat "$dir/pid/$name")"
        wait_for "the end of $name" 10 gone "$name"
    done
}

# wait_for WHAT SECONDS COMMAND...: polls until the command succeeds.
wait_for() {
    local what=$1 seconds=$2 end=$((SECONDS + $2))
    shift 2
    while [ "$SECONDS" -le "$end" ]; do
        ! "$@" >/dev/null 2>&1 || return 0
        sleep 0.2
    done
    echo "$what: not there after $seconds s. Logs are in $dir/log" >&2
    return 1
}

kubectl() { "$bin/kubectl" --kubeconfig "$dir/admin.conf" "$@"; }
ctr() { command ctr -a "$node_dir/containerd.sock" -n k8s.io "$@"; }

start_apiserver() {
    # From Kubernetes 1.35 on, pods get their zone label by default.
    start apiserver "$bin/kube-apiserver" --etcd-servers http://127.0.0.1:2379 \
        --advertise-address "$(primary_ip)" --secure-port 6443 --service-cluster-ip-range "$(by_family "$services" "$services6")" \
        --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction --allow-privileged=true \
        --feature-gates PodTopologyLabelsAdmission=true \
        --client-ca-file "$dir/pki/ca.crt" --tls-cert-file "$dir/pki/apiserver.crt" --tls-private-key-file "$dir/pki/apiserver.key" \
        --kubelet-client-certificate "$dir/pki/admin.crt" --kubelet-client-key "$dir/pki/admin.key" \
        --kubelet-certificate-authority "$dir/pki/ca.crt" --kubelet-preferred-address-types InternalIP \
        --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file "$dir/pki/service-accounts.key" \
        --service-account-signing-key-file "$dir/pki/service-accounts.key"
    wait_for "API server" 180 kubectl get --raw /readyz
}
