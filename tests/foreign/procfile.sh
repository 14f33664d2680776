#!/usr/bin/env bash
# Starts the Procfile's three members as the README does, and kills one. The others must keep serving, and the
# restarted member must catch up. The ports are fixed: root gets a private network namespace; otherwise they must be
# free.
#
#   procfile.sh [ETCDCTL]...    default: etcd's and Trilith's

if [ "$(id -u)" = 0 ] && [ -z "${IN_NAMESPACE:-}" ]; then
    IN_NAMESPACE=1 exec unshare --net "${BASH:-bash}" "$0" "$@"
fi
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
[ -z "${IN_NAMESPACE:-}" ] || ip link set lo up

# A minimal copy of the checkout keeps the members' data out of the real one.
mkdir -p "$WORK/tree/tools"
cp "$ROOT/Procfile" "$WORK/tree"
cp "$ROOT/tools/local-cluster" "$WORK/tree/tools"
cd "$WORK/tree"
export CARGO_TARGET_DIR=$TARGET

CLUSTER_PID=
RESTARTED_PID=
stop_cluster() {
    [ -z "$RESTARTED_PID" ] || kill "$RESTARTED_PID" 2>/dev/null || true
    [ -z "$CLUSTER_PID" ] || kill "$CLUSTER_PID" 2>/dev/null || true
    wait 2>/dev/null || true
    RESTARTED_PID= CLUSTER_PID=
}
trap 'stop_cluster; cleanup' EXIT

expect() {
    [[ $3 == *"$2"* ]] || fail "$CTL: $1: $3"
}

session() {
    local endpoints dead=127.0.0.1:22379 words found
    # Otherwise the loop below could read the previous session's status file.
    rm -rf local-cluster.data status
    tools/local-cluster "${BUILT##*/}" >status 2>&1 &
    CLUSTER_PID=$!
    for _ in $(seq 300); do
        if grep -qs '^export' status; then break; fi
        kill -0 "$CLUSTER_PID" 2>/dev/null || fail "local-cluster ended: $(cat status)"
        sleep 0.1
    done
    endpoints=$(sed -n 's/^export ETCDCTL_ENDPOINTS=//p' status)
    ctl() { "$CTL" --endpoints="$endpoints" --command-timeout=10s "$@" 2>&1; }
    found=$(ctl member list -w table) || fail "$CTL: no list: $found"
    [ "$(grep -cE "started [|│] infra[123] " <<<"$found")" = 3 ] || fail "$CTL: the list needs three rows: $found"
    pkill -KILL -P "$CLUSTER_PID" -f -- "--name infra2 "
    # If the killed member was the leader, a proposal forwarded to it is lost.
    for _ in 1 2 3; do
        found=$(ctl put while away) && break
    done
    expect put OK "$found"
    expect get away "$(ctl get while)"
    # etcdctl 3.4 reports only that it has no connection.
    found=$("$CTL" --endpoints="$dead" --dial-timeout=1s --command-timeout=2s get while 2>&1) &&
        fail "$CTL: a dead endpoint answers"
    [[ ${found,,} == *"connection refused"* || $found == *TransientFailure* ]] ||
        fail "$CTL: the dead endpoint: $found"
    read -ra words <<<"$(sed -n "s|^etcd2: target/release|$BUILT|p" Procfile)"
    "${words[@]}" --data-dir local-cluster.data/etcd2 >>local-cluster.data/etcd2.log 2>&1 &
    RESTARTED_PID=$!
    for _ in $(seq 100); do
        if "$CTL" --endpoints="$dead" --command-timeout=2s get while >found 2>&1; then break; fi
        sleep 0.1
    done
    expect "the restarted member has caught up" away "$(cat found)"
    stop_cluster
    echo "Procfile, $CTL: ok"
}

[ $# -gt 0 ] || set -- "$(command -v etcdctl)" "$BUILT/etcdctl"
for CTL in "$@"; do session; done
