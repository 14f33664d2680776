# shellcheck shell=bash
# Three nodes, m1 to m3, and a stand-in for their kubelets, which cannot run without a container runtime. Each node has
# its own network and root directory, so the commands in kubeadm's manifests run unchanged.

NODES=(m1 m2 m3)
OLD_RELEASE=3.5.16
PKI=/etc/kubernetes/pki
MANIFESTS=/etc/kubernetes/manifests
# A folder that all nodes share.
BACKUP=/mnt/backup
# The process of each running member.
declare -A MEMBER_PIDS

address() {
    echo "192.0.2.${1#m}"
}

create_nodes() {
    local node directory
    mount -t tmpfs none /run
    ip link set lo up
    ip link add switch up type bridge
    ip address add 192.0.2.254/24 dev switch

    for node in "${NODES[@]}"; do
        ip netns add "$node"
        ip link add "$node" master switch up type veth peer name eth0 netns "$node"
        ip -n "$node" address add "$(address "$node")/24" dev eth0
        ip -n "$node" link set eth0 up
        ip -n "$node" link set lo up

        mkdir -p "$WORK/$node"/{tmp,"$PKI/etcd",etc/kubernetes/patches}
        echo "127.0.0.1 localhost" >"$WORK/$node/etc/hosts"
        for directory in /bin /lib /lib64 /usr /dev /proc /sys; do
            [ ! -e $directory ] || mount --mkdir --rbind $directory "$WORK/$node$directory"
        done
        mount --mkdir --bind "$KUBERNETES" "$WORK/$node/opt/kubernetes"
        mount --mkdir --bind "$TRILITH" "$WORK/$node/opt/trilith"
        mkdir -p "$WORK/backup"
        mount --mkdir --bind "$WORK/backup" "$WORK/$node$BACKUP"
        mount --mkdir --bind "$ETCD37" "$WORK/$node/opt/etcd"
    done
}

# exec_on NODE COMMAND...: replaces the shell with a command that runs on the node.
exec_on() {
    exec nsenter --net="/run/netns/$1" chroot "$WORK/$1" env PATH=/opt/kubernetes:/usr/bin:/bin "${@:2}"
}

on() {
    (exec_on "$@")
}

# manifest NODE COMPONENT: prints a static pod as JSON.
manifest() {
    on "$1" kubectl patch --local --filename "$MANIFESTS/$2.yaml" --patch '{}' --output json
}

# start_member NODE [FLAG...]: runs the node's etcd pod, without restarts. Its image selects Trilith or etcd.
start_member() {
    local pod=$WORK/$1.json command directory=/opt/etcd/$OLD_RELEASE
    manifest "$1" etcd >"$pod"
    [[ $(jq -r '.spec.containers[0].image' "$pod") != */trilith:* ]] || directory=/opt/trilith
    mapfile -t command < <(jq -r '.spec.containers[0].command[]' "$pod")
    exec_on "$1" ETCD_TRILITH_BACKUP_URL=$BACKUP "$directory/${command[0]}" "${command[@]:1}" "${@:2}" \
        >>"$WORK/etcd-$1.log" 2>&1 &
    MEMBER_PIDS[$1]=$!
}

# stop_member NODE SIGNAL
stop_member() {
    kill "-$2" "${MEMBER_PIDS[$1]}"
    wait "${MEMBER_PIDS[$1]}" 2>/dev/null || true
    unset "MEMBER_PIDS[$1]"
}

# Succeeds if all probes of the node's etcd pod do.
probe_member() {
    local urls
    mapfile -t urls < <(jq -r '.spec.containers[0] | .ports[0].containerPort as $port
        | (.startupProbe, .livenessProbe, .readinessProbe).httpGet | "http://\(.host):\($port)\(.path)"' \
        "$WORK/$1.json")
    [ "$(on "$1" curl -fsS --max-time 30 "${urls[@]}")" = $'ok\nok\nok' ]
}

# Runs a component of Kubernetes on m1. Like the kubelet, restarts it when it exits, as it may on a slow machine.
start_component() {
    local command
    mapfile -t command < <(manifest m1 "$1" | jq -r '.spec.containers[0].command[]')
    while :; do
        exec_on m1 "${command[@]}" >>"$WORK/$1.log" 2>&1 &
        echo $! >"$WORK/$1.pid"
        wait $! || echo "$1 exited with $?"
        until sleep 1 && [ -e "$WORK/m1$MANIFESTS/$1.yaml" ]; do :; done
    done &
}

# Like the kubelet, stops a component whose manifest has been removed. Succeeds once it has exited.
stop_component() {
    [ ! -e "$WORK/m1$MANIFESTS/$1.yaml" ] && ! kill "$(cat "$WORK/$1.pid")"
}

# api PATH [CURL ARGUMENTS...]: calls the API server as its administrator. curl takes far less CPU than kubectl.
api() {
    curl -sS --fail-with-body --max-time 60 --cacert "$WORK/m1$PKI/ca.crt" --cert "$WORK/admin.pem" \
        "https://$(address m1):6443$1" "${@:2}"
}

# apply PATH <OBJECT: creates or updates an object, so a call that timed out can be repeated.
apply() {
    api "$1?fieldManager=test&force=true" -X PATCH -H 'Content-Type: application/apply-patch+yaml' --data-binary @-
}

# report_running PODS: reports the pending pods of that collection as ready, if they have a node.
report_running() {
    local pod pending
    pending=$(api "$1?fieldSelector=status.phase=Pending,spec.nodeName!=" | jq -r '.items[].metadata.name') || return
    for pod in $pending; do
        api "$1/$pod/status" -X PATCH -H 'Content-Type: application/strategic-merge-patch+json' -o /dev/null \
            -d '{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}' || return
    done
}

# Publishes a static pod of m1 in the API. kubeadm finds the members there, and waits for a changed hash.
mirror_pod() {
    local pods=/api/v1/namespaces/kube-system/pods hash
    hash=$(md5sum <"$WORK/m1$MANIFESTS/$1.yaml" | cut -d' ' -f1)
    manifest m1 "$1" | jq --arg hash "$hash" '.metadata.name += "-m1" | .spec.nodeName = "m1"
        | .metadata.annotations += {"kubernetes.io/config.hash": $hash, "kubernetes.io/config.mirror": "file"}
        | .spec.containers[0] |= {name, image} | del(.spec.volumes, .spec.securityContext, .status)' |
        apply "$pods/$1-m1" && report_running $pods
}
