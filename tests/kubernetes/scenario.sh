# shellcheck shell=bash
# The steps of tests/kubernetes/run, which starts this script in private namespaces.

set -Eeuo pipefail
[ $$ = 1 ] || { echo "start this script through tests/kubernetes/run" >&2; exit 1; }
trap '[ "$BASH_SUBSHELL" != 0 ] || echo "FAILED: ${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND" >&2' ERR
trap 'exit 1' INT TERM
source tests/kubernetes/nodes.sh

# The limit of each wait. Only a failure reaches it, even on a slow machine.
WAIT_SECONDS_MAX=600
REPLICAS=40
PAGE_PODS=12
PODS=/api/v1/namespaces/default/pods
DEPLOYMENT=/apis/apps/v1/namespaces/default/deployments/web
PATCH=etc/kubernetes/patches/etcd-trilith.yaml
LISTS=0
NAMESPACE=/api/v1/namespaces/team-a

# Standard error for `fail`, since `eventually` redirects it.
exec 3>&2

fail() {
    echo "FAILED: $*" >&3
    exit 1
}

ok() {
    echo "ok after $SECONDS s: $*"
}

# expect WHAT EXPECTED ACTUAL
expect() {
    [ "$3" = "$2" ] || fail "$1: expected"$'\n'"$2"$'\n'"but found"$'\n'"$3"
}

# Repeats a command until it succeeds, and leaves its output in attempt.log. Fails at once if a member has exited.
eventually() {
    local deadline=$((SECONDS + WAIT_SECONDS_MAX)) node
    until "$@" >"$WORK/attempt.log" 2>&1; do
        for node in "${!MEMBER_PIDS[@]}"; do
            kill -0 "${MEMBER_PIDS[$node]}" || fail "the member on $node has exited"
        done
        [ $SECONDS -lt $deadline ] || fail "no success in $WAIT_SECONDS_MAX s: $*"
        sleep 0.5
    done
}

# Prints the indented block of the docs that begins with these words.
documented() {
    sed -n "/^    $1/,/^\$/p" docs/{migration,operations}.md | grep . || fail "the docs have no command '$1'"
}

# Prints the URLs of all members on a port. With a second argument, prints them as --initial-cluster has them.
urls() {
    local node
    for node in "${NODES[@]}"; do echo "${2:+$node=}https://$(address "$node"):$1"; done | paste -sd,
}

ctl() {
    on m1 /opt/etcd/etcdctl --endpoints="${ENDPOINT:-$(urls 2379)}" --cacert="$PKI/etcd/ca.crt" --write-out=json \
        --cert="$PKI/etcd/healthcheck-client.crt" --key="$PKI/etcd/healthcheck-client.key" "$@"
}

# init_phase NODE PHASE...
init_phase() {
    on "$1" kubeadm init phase "${@:2}" --config /kubeadm.yaml >>"$WORK/kubeadm.log" 2>&1
}

# write_configuration NODE [ETCD_IMAGE_TAG]
write_configuration() {
    cat >"$WORK/$1/kubeadm.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $(address "$1")}
nodeRegistration: {name: $1, criSocket: "unix:///none"}
patches: {directory: /etc/kubernetes/patches}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $VERSION
etcd:
  local:
    imageTag: "${2:-}"
    extraArgs: [{name: initial-cluster, value: "$(urls 2380 named)"}]
apiServer:
  extraArgs:
    # There is one API server, and it has to outlive any member.
    - {name: etcd-servers, value: "$(urls 2379)"}
    - {name: etcd-compaction-interval, value: 10s}
    # Pods are listed and watched in the store, and all other resources through the cache.
    - {name: watch-cache-sizes, value: "pods#0"}
controllerManager:
  # The node sends no heartbeats.
  extraArgs: [{name: controllers, value: "*,-node-lifecycle-controller"}]
END
}

# member_of NODE: prints the node's line in m1's member list.
member_of() {
    ENDPOINT=https://$(address m1):2379 ctl member list --write-out=simple | grep -F "$(address "$1"):2380"
}

# A call that has timed out may have had its effect, so each of these three judges by the member list.
add_learner() {
    ctl member add "$1" --learner --peer-urls "https://$(address "$1"):2380" || member_of "$1"
}

promote() {
    ctl member promote "$(member_of "$1" | cut -d, -f1)" || member_of "$1" | grep 'false$'
}

remove_member() {
    ctl member remove "$(member_of "$1" | cut -d, -f1)" || ctl member list | jq -e '.members | length == 2'
}

# join_as_learner NODE [FLAG...]: adds the node's member as `kubeadm join` does.
join_as_learner() {
    local ENDPOINT
    ENDPOINT=https://$(address m1):2379
    eventually add_learner "$1"
    start_member "$@" --initial-cluster-state=existing
    eventually promote "$1"
    eventually probe_member "$1"
}

start_members() {
    local node phase
    VERSION=$(on m1 kubeadm version --output short | grep -o '^v[0-9.]*')
    for node in "${NODES[@]}"; do write_configuration "$node" "$OLD_RELEASE-0"; done
    for phase in certs kubeconfig control-plane; do init_phase m1 $phase all; done
    for node in m2 m3; do
        cp "$WORK/m1$PKI"/etcd/ca.* "$WORK/$node$PKI/etcd"
        for phase in etcd-server etcd-peer; do init_phase $node certs $phase; done
    done

    for node in "${NODES[@]}"; do init_phase "$node" etcd local; done
    start_member m1 --snapshot-count=2 --initial-cluster="$(urls 2380 named | cut -d, -f1)"
    join_as_learner m2 --snapshot-count=2 --initial-cluster="$(urls 2380 named | cut -d, -f1,2)"
    join_as_learner m3 --snapshot-count=2

    # etcd forgets the entries before its last snapshot when it restarts, so each later member needs a snapshot.
    for node in "${NODES[@]}"; do stop_member "$node" KILL; done
    for node in "${NODES[@]}"; do start_member "$node"; done
    for node in "${NODES[@]}"; do eventually probe_member "$node"; done
    ok "etcd $OLD_RELEASE has grown to three members through learners, with kubeadm's certificates and flags"
}

# expect_patched NODE IMAGE
expect_patched() {
    expect "the etcd pod of $1" "$2 0 /livez /livez /readyz" "$(jq -r '.spec
        | .securityContext.runAsUser as $user | .containers[0]
        | [.image, $user, (.startupProbe, .livenessProbe, .readinessProbe).httpGet.path] | join(" ")' "$WORK/$1.json")"
    [ "/proc/${MEMBER_PIDS[$1]}/exe" -ef "$TRILITH/etcd" ] || fail "$1 does not run Trilith"
}

# save_objects FILE: saves all keys, except those that expire with a lease.
save_objects() {
    ctl get /registry/ --prefix | jq -e '.kvs | map(select(.lease | not)) | INDEX(.key)' >"$WORK/$1"
}

lists_three_voters() {
    ENDPOINT=https://$(address "$1"):2379 ctl member list |
        jq -e '[.members[] | .isLearner // .name] | sort == ["m1", "m2", "m3"]'
}

# Replaces etcd under the running control plane.
migrate() {
    local node
    eventually deploy web:1
    eventually rolled_out web:1
    eventually save_objects before.json
    replace_etcd

    for node in "${NODES[@]}"; do eventually lists_three_voters "$node"; done
    eventually hashes_agree
    eventually save_objects after.json
    expect "objects that are lost, created again or altered" "" "$(jq -r --slurpfile after "$WORK/after.json" '.[]
        | $after[0][.key] as $now
        | select($now != . and ($now.create_revision != .create_revision or $now.mod_revision <= .mod_revision))
        | .key | @base64d' "$WORK/before.json")"
    ok "the control plane has kept all $(jq length "$WORK/before.json") objects"
}

# m2 and m3 are set up again with the patch, and join as learners. m1 is converted in place.
replace_etcd() {
    local node commands
    for node in "${NODES[@]}"; do write_configuration "$node"; done
    for node in m2 m3; do
        stop_member $node TERM
        eventually remove_member $node
        rm -r "$WORK/$node/var/lib/etcd"
        cp packaging/kubeadm/etcd-trilith.yaml "$WORK/$node/$PATCH"
        init_phase $node etcd local
        : >"$WORK/etcd-$node.log"
        join_as_learner $node
        grep -q "applied snapshot" "$WORK/etcd-$node.log" || fail "$node has joined without a snapshot"
    done

    commands=$(documented "kubectl patch")
    cp packaging/kubeadm/etcd-trilith.yaml "$WORK/m1/$PATCH"
    on m1 bash -ec "$commands"
    stop_member m1 TERM
    start_member m1
    eventually probe_member m1

    [ -e "$WORK/m1/var/lib/etcd/member/snap/db.etcd" ] || fail "m1 has not converted etcd's database"
    IMAGE=$(sed -n 's/^ *image: //p' packaging/kubeadm/etcd-trilith.yaml)
    for node in "${NODES[@]}"; do expect_patched "$node" "$IMAGE"; done
    ok "the patch replaces etcd by Trilith"
}

register_node() {
    apply /api/v1/nodes/m1 <<END || return
apiVersion: v1
kind: Node
metadata: {name: m1, annotations: {kubeadm.alpha.kubernetes.io/cri-socket: "unix:///none"}}
END
    apply /api/v1/nodes/m1/status \
        <<<'{apiVersion: v1, kind: Node, metadata: {name: m1}, status: {capacity: {pods: 1k}}}'
}

start_control_plane() {
    sed -n 's/^ *client-\(certificate\|key\)-data: //p' "$WORK/m1/etc/kubernetes/super-admin.conf" |
        base64 -d >"$WORK/admin.pem"
    start_component kube-apiserver
    eventually api /readyz
    start_component kube-controller-manager
    start_component kube-scheduler
    eventually register_node
    ok "the API server is ready"
}

deploy() {
    apply "$DEPLOYMENT" <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: $REPLICAS
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      # No kubelet confirms a deletion, or removes the taint of a new node.
      terminationGracePeriodSeconds: 0
      tolerations: [{operator: Exists}]
      containers: [{name: web, image: "$1"}]
END
}

# Succeeds once the deployment has all its pods, available and with this image, and no others.
rolled_out() {
    report_running "$PODS" &&
        api "$DEPLOYMENT" | jq -e --argjson n "$REPLICAS" '.status.observedGeneration == .metadata.generation
            and ([.status | .replicas, .updatedReplicas, .availableReplicas] == [$n, $n, $n])' &&
        api "$PODS?labelSelector=app=web" | jq -e --argjson n "$REPLICAS" --arg image "$1" \
            '[.items[].spec.containers[0].image] == [range($n) | $image]'
}

# Lists the pods in pages, and creates one after the first page. Returns 1 if a request fails, as it does when a
# compaction overtakes the list.
list_in_pages() {
    local page pages token revision expected late=zz-$((++LISTS))
    page=$(api "$PODS?limit=$PAGE_PODS") || return
    FIRST_TOKEN=$(jq -r .metadata.continue <<<"$page")
    revision=$(jq -r .metadata.resourceVersion <<<"$page")
    apply "$PODS/$late" <<END || return
{apiVersion: v1, kind: Pod, metadata: {name: $late}, spec: {containers: [{name: zz, image: zz}]}}
END

    pages=$page
    while token=$(jq -er .metadata.continue <<<"$page"); do
        page=$(api "$PODS?limit=$PAGE_PODS&continue=$token") || return
        pages+=$page
    done

    expected=$(api "$PODS?resourceVersion=$revision&resourceVersionMatch=Exact" | jq -r '.items[].metadata.name') ||
        return
    expect "the deployment's pods, and the late one" $REPLICAS "$(grep -cx -e 'web-.*' -e "$late" <<<"$expected")"
    expect "the pods of all pages" "$expected" "$(jq -r '.items[].metadata.name' <<<"$pages")"
    expect "the pods after each page" "$(seq $(($(wc -l <<<"$expected") - PAGE_PODS)) -$PAGE_PODS 1)" \
        "$(jq '.metadata.remainingItemCount // empty' <<<"$pages")"
}

first_token_expired() {
    [ "$(api "$PODS?limit=$PAGE_PODS&continue=$FIRST_TOKEN" | jq -r .reason)" = Expired ]
}

find_leader() {
    LEADER=$(ctl endpoint status | jq -er '.[] | select(.Status | .leader == .header.member_id)
        | "m" + (.Endpoint | capture("(?<node>.):2379").node)') && [ "${#LEADER}" = 2 ]
}

hashes_agree() {
    local revision
    revision=$(ctl get / | jq -e .header.revision) &&
        ctl endpoint hashkv --rev "$revision" | jq -e 'map(.HashKV.hash) | length == 3 and (unique | length == 1)'
}

run_workload() {
    eventually deploy web:1
    eventually rolled_out web:1
    ok "a deployment has $REPLICAS pods"

    eventually api /metrics
    expect "resources with a watch cache" deployments \
        "$(sed -En 's/^apiserver_watch_cache_initializations_total.*"(pods|deployments)".*/\1/p' "$WORK/attempt.log")"
    eventually list_in_pages
    ok "a list in pages shows one revision, without the watch cache"

    eventually find_leader
    eventually deploy web:2
    stop_member "$LEADER" KILL
    eventually rolled_out web:2
    ok "the deployment is updated although the leader, $LEADER, was killed"

    eventually first_token_expired
    eventually list_in_pages
    ok "the API server's compaction ends an old list, and a new one works"

    start_member "$LEADER"
    eventually hashes_agree
    ok "the killed member has caught up"
}

# Runs a block of the runbook for a deleted namespace on m1, with Trilith's tools.
runbook() {
    local commands
    commands=$(documented "$1")
    on m1 PATH=/opt/trilith:/usr/bin:/bin BACKUP=$BACKUP REVISION="${2:-}" ETCDCTL_ENDPOINTS="$(urls 2379)" \
        ETCDCTL_CACERT="$PKI/etcd/ca.crt" ETCDCTL_CERT="$PKI/etcd/healthcheck-client.crt" \
        ETCDCTL_KEY="$PKI/etcd/healthcheck-client.key" ETCDCTL_COMMAND_TIMEOUT=60s bash -ec "$commands"
}

# Gives the namespace team-a a deployment with this number of pods. Succeeds once they are available.
run_in_namespace() {
    local REPLICAS=$1 PODS=$NAMESPACE/pods DEPLOYMENT=/apis/apps/v1/namespaces/team-a/deployments/web
    deploy web:1 && rolled_out web:1
}

fill_namespace() {
    apply $NAMESPACE <<<'{apiVersion: v1, kind: Namespace, metadata: {name: team-a}}' &&
        apply $NAMESPACE/secrets/db <<<'{apiVersion: v1, kind: Secret, metadata: {name: db}, stringData: {a: b}}' &&
        apply $NAMESPACE/services/web <<<'{apiVersion: v1, kind: Service, metadata: {name: web},
            spec: {selector: {app: web}, ports: [{port: 80}]}}' &&
        run_in_namespace 5 && namespace_objects >"$WORK/objects" &&
        [ "$(cut -d' ' -f1 "$WORK/objects" | uniq | wc -l)" = 11 ]
}

# Prints the kind, name and UID of the namespace and of its objects.
namespace_objects() {
    local path
    for path in $NAMESPACE{,/{configmaps,endpoints,events,pods,secrets,serviceaccounts,services}} \
        /apis/apps/v1/namespaces/team-a/{deployments,replicasets} \
        /apis/discovery.k8s.io/v1/namespaces/team-a/endpointslices; do
        api "$path" || exit
    done | jq -r '.kind as $kind | (.items // [.])[].metadata | "\($kind) \(.name) \(.uid)"' | sort
}

# Sets REVISION to the one before the namespace was marked for deletion. Succeeds once the backup has the deletion.
find_deletion() {
    local history
    history=$(runbook "etcdutl backup history") && grep -a ' delete ' <<<"$history" &&
        REVISION=$(($(grep -a -m1 ' update ' <<<"$history" | cut -d' ' -f1) - 1))
}

is_not_found() {
    [ "$(api "$1" | jq -r .reason)" = NotFound ]
}

is_compacted() {
    { ctl get / --rev "$1" 2>&1 || true; } | grep 'has been compacted'
}

undo_namespace() {
    eventually fill_namespace
    eventually api $NAMESPACE -X DELETE
    eventually is_not_found $NAMESPACE
    eventually find_deletion
    eventually is_compacted "$REVISION"

    runbook "mv .etc.kubernetes.manifests"
    eventually stop_component kube-controller-manager
    runbook "etcdctl undo" "$REVISION" >"$WORK/undo.log"
    expect "the summary of undo" "overwritten=0 transactions=1" "$(tail -n 1 "$WORK/undo.log" | cut -d' ' -f4,6)"
    runbook "mv .etc.kubernetes.kube-controller-manager"
    ok "a deleted namespace is copied back: $(tail -n 1 "$WORK/undo.log")"
}

# The controllers have resumed their work once they add a pod.
check_namespace() {
    eventually run_in_namespace 6
    eventually namespace_objects
    expect "objects that are lost or have another UID" "" "$(comm -23 "$WORK/objects" "$WORK/attempt.log")"
    ok "all $(wc -l <"$WORK/objects") objects of the namespace have kept their UIDs"
}

# Succeeds once kubeadm has written a new manifest for etcd, or has exited.
manifest_replaced() {
    ! kill -0 "$1" || { [ -e "$WORK/m1$MANIFESTS/etcd.yaml" ] && ! cmp "$WORK"/{m1$MANIFESTS/,}etcd.yaml; }
}

# A new tag in the patch makes kubeadm replace the manifest, as a new release of Kubernetes does.
upgrade() {
    local component command kubeadm
    eventually init_phase m1 upload-config all
    for component in etcd kube-apiserver kube-controller-manager kube-scheduler; do
        eventually mirror_pod $component
    done
    sed -i "s|$IMAGE|$IMAGE-1|" "$WORK/m1/$PATCH"
    cp "$WORK/m1$MANIFESTS/etcd.yaml" "$WORK/m1$PKI/etcd/server.crt" "$WORK"

    # The skipped phases need a container runtime, a kubelet or the add-ons.
    command=$(documented "kubeadm upgrade node")
    on m1 bash -c "${command%%#*} --skip-phases=preflight,kubelet-config,addon,post-upgrade" \
        >>"$WORK/kubeadm.log" 2>&1 &
    kubeadm=$!
    eventually manifest_replaced $kubeadm
    stop_member m1 TERM
    start_member m1
    eventually probe_member m1
    eventually mirror_pod etcd
    wait $kubeadm || fail "kubeadm upgrade failed"

    expect_patched m1 "$IMAGE-1"
    ! cmp -s "$WORK"/{m1$PKI/etcd/,}server.crt || fail "kubeadm has not renewed the member's certificate"
    eventually hashes_agree
    eventually rolled_out web:2
    ok "kubeadm upgrade keeps Trilith"
}

create_nodes
start_members
start_control_plane
if [ -n "$PODS_FILE" ]; then
    source tests/kubernetes/pods.sh
    save_pods "$PODS_FILE"
    exit
fi
migrate
run_workload
undo_namespace
upgrade
check_namespace
eventually ctl alarm list
expect "alarms" "" "$(grep -o '"alarms":.*' "$WORK/attempt.log" || true)"
