# shellcheck shell=bash
# Starts and stops the Kubernetes node chosen by `select_node`. Sourced by `up`, `down` and
# `machine`.
# shellcheck source=tests/cluster/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# certificate NAME SUBJECT [ALTERNATIVE NAMES]
certificate() {
    openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$dir/pki/$1.key" -subj "$2" -out "$dir/pki/$1.csr"
    openssl x509 -req -in "$dir/pki/$1.csr" -CA "$dir/pki/ca.crt" -CAkey "$dir/pki/ca.key" -CAcreateserial -days 30 \
        -out "$dir/pki/$1.crt" -extfile <(
            echo "keyUsage=digitalSignature,keyEncipherment"
            echo "extendedKeyUsage=clientAuth,serverAuth"
            [ -z "${3:-}" ] || echo "subjectAltName=$3"
        )
} 2>/dev/null

# kubeconfig NAME: creates a kubeconfig that authenticates with certificate NAME.
kubeconfig() {
    cat >"$dir/$1.conf" <<YAML
apiVersion: v1
kind: Config
clusters:
- name: postroad
  cluster: {server: "https://$node_ip:6443", certificate-authority: $dir/pki/ca.crt}
users:
- name: $1
  user: {client-certificate: $dir/pki/$1.crt, client-key: $dir/pki/$1.key}
contexts:
- name: postroad
  context: {cluster: postroad, user: $1}
current-context: postroad
YAML
}

# new_namespace NAME: creates a network namespace without duplicate address detection, which would
# delay each IPv6 address by a second or two.
new_namespace() {
    ip netns add "$1"
    nsenter --net="/var/run/netns/$1" sysctl -qw net.ipv6.conf.{all,default}.{accept_dad,disable_ipv6}=0
    ip -n "$1" link set lo up
}

# join_bridge NAMESPACE PORT IPV4 IPV6: creates a namespace on the first node's bridge, with that
# node as its router.
join_bridge() {
    new_namespace "$1"
    # Use a fixed MAC address, so that neighbor caches stay valid when a node is added again.
    ip -n "$node_ns" link add "$2" type veth peer name eth0 address "02:00:00:00:30:0${3##*.}" netns "$1"
    ip -n "$node_ns" link set "$2" master node0 up
    ip -n "$1" addr add "$3/24" dev eth0
    ip -n "$1" addr add "$4/64" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" route add default via "$node_ip"
    ip -n "$1" route add default via "$node_ip6"
}

# Traffic between pods keeps its source address across nodes. Other hosts see the node's address.
pod_network() {
    in_node sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
    # Lets kube-proxy see pod-to-pod traffic on the bridge.
    in_node sysctl -qw net.bridge.bridge-nf-call-{iptables,ip6tables}=1 2>/dev/null || true
    local other
    for ((other = 0; other <= workers_max; other++)); do
        [ "$other" -ne "$number" ] || continue
        in_node ip route add "$(pods_of "$other")" via "$(ip_of "$other")"
        in_node ip route add "$(pods6_of "$other")" via "$(ip6_of "$other")"
    done
    in_node nft -f - <<NFT
table inet pods {
    chain leaving {
        type nat hook postrouting priority srcnat;
        ip saddr $(pods_of "$number") ip daddr != { $pods, 224.0.0.0/4 } masquerade
        ip6 saddr $(pods6_of "$number") ip6 daddr != { $pods6, ff00::/8 } masquerade
    }
}
NFT
}

container_runtime() {
    # The kubelet asks for a lower oom_score_adj, which requires CAP_SYS_RESOURCE.
    cat >"$node_dir/containerd.toml" <<TOML
version = 2
root = "$node_dir/containerd"
state = "$node_dir/containerd.run"
[grpc]
  address = "$node_dir/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
  restrict_oom_score_adj = true
  sandbox_image = "localhost/pause:1"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "$node_dir/cni"
TOML
    local ranges routes
    ranges=$(by_family "[{\"subnet\": \"$(pods_of "$number")\"}]" "[{\"subnet\": \"$(pods6_of "$number")\"}]")
    routes=$(by_family '{"dst": "0.0.0.0/0"}' '{"dst": "::/0"}')
    cat >"$node_dir/cni/10-pods.conflist" <<JSON
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "bridge", "bridge": "pods0", "isGateway": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "ranges": [$ranges], "routes": [$routes], "dataDir": "$node_dir/ipam"}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
JSON
    start "containerd$suffix" containerd --config "$node_dir/containerd.toml"
    wait_for containerd 60 ctr version
    local image
    for image in "$@"; do
        ctr images import "$image" >/dev/null
    done
}

kubelet() {
    # Create the parent cgroup for the pods. In cgroup v1, each controller has its own hierarchy.
    local tree
    awk '$3 ~ /^cgroup2?$/ {print $2}' /proc/mounts | while read -r tree; do
        mkdir -p "$tree/$node_cgroup"
        # A cpuset accepts no processes until it has CPUs and memory nodes.
        if [ -f "$tree/$node_cgroup/cpuset.cpus" ]; then
            cat "$tree/cpuset.cpus" >"$tree/$node_cgroup/cpuset.cpus" || true
            cat "$tree/cpuset.mems" >"$tree/$node_cgroup/cpuset.mems" || true
        fi
    done 2>/dev/null
    cat >"$node_dir/kubelet.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: false}, webhook: {enabled: true}, x509: {clientCAFile: $dir/pki/ca.crt}}
authorization: {mode: Webhook}
tlsCertFile: $dir/pki/kubelet$suffix.crt
tlsPrivateKeyFile: $dir/pki/kubelet$suffix.key
containerRuntimeEndpoint: unix://$node_dir/containerd.sock
cgroupDriver: cgroupfs
cgroupRoot: /$node_cgroup
failCgroupV1: false
failSwapOn: false
enforceNodeAllocatable: []
makeIPTablesUtilChains: false
resolvConf: ""
clusterDNS: ["$(primary_ip)"]
clusterDomain: cluster.local
podLogsDir: $node_dir/pods
syncFrequency: 5s
# Disk and memory are shared with everything else on this machine.
evictionHard: {memory.available: 100Mi, nodefs.available: 1%, imagefs.available: 1%, nodefs.inodesFree: 1%}
imageGCHighThresholdPercent: 100
maxPods: 200
YAML
    start "kubelet$suffix" "$bin/kubelet" --config "$node_dir/kubelet.yaml" --kubeconfig "$dir/kubelet$suffix.conf" --root-dir "$node_dir/kubelet" \
        --cert-dir "$node_dir/kubelet/pki" --hostname-override "$node" --node-ip "$(by_family "$(ip_of "$number")" "$(ip6_of "$number")")" \
        --node-labels topology.kubernetes.io/zone=a
}

service_proxy() {
    # Do not change the conntrack limits, which are global to the host.
    cat >"$node_dir/proxy.yaml" <<YAML
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $dir/proxy.conf}
mode: nftables
clusterCIDR: "$(by_family "$pods" "$pods6")"
conntrack: {maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
YAML
    start "proxy$suffix" "$bin/kube-proxy" --config "$node_dir/proxy.yaml" --hostname-override "$node"
}

# start_node IMAGE.tar...: returns once the node accepts pods.
start_node() {
    mkdir -p "$node_dir"/{cni,kubelet}
    certificate "kubelet$suffix" "/O=system:nodes/CN=system:node:$node" "IP:$(ip_of "$number"),IP:$(ip6_of "$number"),DNS:$node"
    kubeconfig "kubelet$suffix"
    pod_network
    container_runtime "$@"
    kubelet
    wait_for "node $node" 120 kubectl get "node/$node"
    service_proxy
    wait_for "ready node $node" 120 takes_pods
}

# The controller manager removes the taint of a new node some time after the node is ready.
takes_pods() {
    [ "$(kubectl get "node/$node" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}{.spec.taints}')" = True ]
}

# Stops the node's daemons and containers, and removes its mounts, cgroups and pod namespaces. Any
# of them may be missing.
stop_node() (
    set +e
    # Stop the kubelet first, or it would restart the containers.
    stop "kubelet$suffix" "proxy$suffix"
    find /sys/fs/cgroup -path "*/$node_cgroup/*" -name cgroup.procs -exec cat {} + 2>/dev/null | sort -un | xargs -r kill -KILL 2>/dev/null
    for ((tries = 0; tries < 20; tries++)); do
        runs "containerd$suffix" || break
        mapfile -t tasks < <(ctr task ls -q 2>/dev/null)
        [ "${#tasks[@]}" -gt 0 ] || break
        ctr task rm -f "${tasks[@]}" >/dev/null 2>&1
    done
    stop "containerd$suffix"
    # Each container's shim has the runtime's socket among its arguments.
    grep -lzxF "$node_dir/containerd.sock" /proc/[0-9]*/cmdline 2>/dev/null | cut -d/ -f3 | xargs -r kill -KILL 2>/dev/null

    # Find pod namespaces that the runtime left behind by their route to the node's pod CIDR.
    for name in $(ip netns list 2>/dev/null | awk '/^cni-/ {print $1}'); do
        case $(ip -n "$name" route show table all 2>/dev/null) in
            *"$(pods_of "$number")"* | *"$(pods6_of "$number")"*) ip netns del "$name" ;;
        esac
    done
    awk -v below="$node_dir/" 'index($2, below) == 1 {print $2}' /proc/mounts | sort -r | xargs -r -n 1 umount -l
    find /sys/fs/cgroup -depth -type d \( -path "*/$node_cgroup" -o -path "*/$node_cgroup/*" \) -exec rmdir {} + 2>/dev/null
    [ ! -e "/var/run/netns/$node_ns$suffix" ] || ip netns del "$node_ns$suffix"
)
