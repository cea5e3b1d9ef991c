#!/bin/bash
# Starts a control plane, containerd and a kubelet, and then runs a command. run.sh calls it as the first
# process of new namespaces, so all of them end with the command.
#
#   node.sh WORK_DIR TOOLS_DIR COMMAND...
set -euo pipefail
[ $$ = 1 ] || { echo 'node.sh changes mounts and addresses; start it with run.sh' >&2; exit 2; }
config=$(dirname "$(realpath "$0")")/node
export WORK=$1 TOOLS=$2 NODE_IP=10.88.0.1
export PATH=$TOOLS/bin:$TOOLS/debian/usr/bin:$TOOLS/debian/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin
export HOME=$WORK KUBECONFIG=$WORK/kubeconfig.yaml
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
cd "$WORK"
TOKEN=$(openssl rand -hex 16)
export TOKEN
mkdir cni logs
for file in "$config"/*; do
    sed "s|@WORK@|$WORK|; s|@TOOLS@|$TOOLS|; s|@NODE_IP@|$NODE_IP|; s|@TOKEN@|$TOKEN|" "$file" >"${file##*/}"
done
mv bridge.conflist cni
printf '#!/bin/sh\nexec %s --rootless=true "$@"\n' "$(command -v runc)" >runc
chmod +x runc

# replace FILE CONTENT: hides a file of the machine in this mount namespace.
replace() {
    echo "$2" >"replaced-${1##*/}"
    mount --bind "replaced-${1##*/}" "$1"
}

# The kubelet and containerd must not change the machine's directories, cgroups or kernel settings.
replace /etc/resolv.conf "nameserver $NODE_IP"
for directory in /run /var/lib /var/log; do mount -t tmpfs tmpfs $directory; done
for cgroup in $(findmnt --list --noheadings --types cgroup,cgroup2 --output TARGET); do
    mount -o remount,bind,ro "$cgroup"
done
replace /proc/sys/vm/overcommit_memory 1
replace /proc/sys/kernel/panic 10
replace /proc/sys/kernel/panic_on_oops 1
mount --make-rshared /
ip link set lo up
ip link add cni0 address 02:00:00:00:00:01 type bridge
ip address add $NODE_IP/24 dev cni0
# No proxy implements Services, so the API server listens at the address and port of its own.
ip address add 10.96.0.1/32 dev lo
ip link set cni0 up

start() {
    "$@" >"logs/${1##*/}.log" 2>&1 &
}

# await COMMAND...: retries for three minutes.
await() {
    local deadline=$((SECONDS + 180))
    until "$@" >logs/await.log 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*" && cat logs/await.log && exit 1; } >&2
        sleep 1
    done
}

echo "$TOKEN,admin,1,system:masters" >tokens.csv
openssl genrsa -out accounts.key 2048 2>/dev/null
start ./orrery --data-dir control-plane --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
start containerd --config containerd.toml
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --token-auth-file tokens.csv \
    --authorization-mode RBAC --service-account-{key,signing-key}-file=accounts.key \
    --service-account-issuer https://kubernetes.invalid --advertise-address $NODE_IP \
    --secure-port 443 --feature-gates PodTopologyLabelsAdmission=true \
    --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP
for image in images/*; do await ctr --namespace k8s.io images import "$image"; done
await kubectl get --raw /readyz
start kube-controller-manager --kubeconfig "$KUBECONFIG" --secure-port 0 --leader-elect=false \
    --service-account-private-key-file accounts.key --root-ca-file certificates/apiserver.crt --flex-volume-plugin-dir plugins
start kube-scheduler --kubeconfig "$KUBECONFIG" --secure-port 0 --leader-elect=false
start kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --root-dir "$WORK/kubelet" --cert-dir certificates \
    --node-ip $NODE_IP --hostname-override node
await kubectl wait --for=condition=Ready node/node --timeout=5s
"${@:3}"
