#!/usr/bin/env bash
# Administers a three-member cluster through etcdctl: member list, health, status, hashes and a leader transfer. Then a
# fourth member is added as a learner, promoted, updated and removed.
#
#   cluster.sh [ETCDCTL]...    default: etcd's and Trilith's

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

PIDS=()
stop_members() {
    [ ${#PIDS[@]} -eq 0 ] || kill "${PIDS[@]}" 2>/dev/null || true
    for pid in "${PIDS[@]}"; do wait "$pid" 2>/dev/null || true; done
    PIDS=()
}
trap 'stop_members; cleanup' EXIT

CHECKS=0

# matches WHAT PATTERN ACTUAL: the extended regular expression PATTERN must match all of ACTUAL.
matches() {
    CHECKS=$((CHECKS + 1))
    [[ $3 =~ ^($2)$ ]] || fail "$1:"$'\n'"--- pattern"$'\n'"$2"$'\n'"--- found"$'\n'"$3"
}

ctl() {
    "$CTL" --endpoints="$ENDPOINTS" --command-timeout=20s "$@" 2>"$WORK/err" || { cat "$WORK/err"; return 1; }
}

# Prints a command's error, without the log line that etcdctl 3.4 writes before it.
refusal() {
    ctl "$@" >/dev/null || true
    grep '^Error' "$WORK/err" | tail -n 1
}

# Retries a membership change, which is refused until the members have been connected for five seconds.
change_membership() {
    local out
    for _ in $(seq 100); do
        if out=$(ctl "$@"); then echo "$out"; return; fi
        [[ $out == *"unhealthy cluster"* ]] || break
        sleep 0.2
    done
    fail "$*: $out"
}

# Prints the ids of the members that claim to lead. The column differs between 3.4 and 3.7, so the pattern relies on
# the two numbers that follow the flags.
leaders() {
    ctl endpoint status "$@" | grep -E ', true, false, [0-9]+, [0-9]+, ' | cut -d, -f2 | tr -d ' '
}

# start NAME PEER CLIENT CLUSTER STATE
start() {
    env -i PATH="$PATH" "$SERVER" --name="$1" --data-dir="$WORK/$1" --listen-client-urls="http://127.0.0.1:$3" \
        --advertise-client-urls="http://127.0.0.1:$3" --listen-peer-urls="http://127.0.0.1:$2" \
        --initial-advertise-peer-urls="http://127.0.0.1:$2" --initial-cluster="$4" --initial-cluster-state="$5" \
        >>"$WORK/$1.log" 2>&1 &
    PIDS+=($!)
}

wait_until_healthy() {
    for _ in $(seq 300); do
        if ctl endpoint health >/dev/null; then return; fi
        sleep 0.1
    done
    tail -n 5 "$WORK"/*.log >&2
    fail "the members are not healthy after 30 seconds"
}

session() {
    local name cluster= peers=() clients=() id leader target out new
    rm -rf "$WORK"/infra*
    for name in 1 2 3; do
        peers[name]=$(free_port)
        clients[name]=$(free_port)
        cluster+=${cluster:+,}infra$name=http://127.0.0.1:${peers[name]}
    done
    ENDPOINTS=127.0.0.1:${clients[1]},127.0.0.1:${clients[2]},127.0.0.1:${clients[3]}
    for name in 1 2 3; do start "infra$name" "${peers[name]}" "${clients[name]}" "$cluster" new; done
    wait_until_healthy

    matches "put" OK "$(ctl put foo bar)"
    for name in 1 2 3; do
        matches "get from member $name" $'foo\nbar' "$("$CTL" --endpoints="127.0.0.1:${clients[name]}" get foo)"
    done
    out=$(ctl member list)
    matches "member list" \
        "([0-9a-f]+, started, infra[123], http://127.0.0.1:[0-9]+, http://127.0.0.1:[0-9]+, false"$'\n?'"){3}" "$out"
    ENDPOINTS=127.0.0.1:${clients[1]}
    # etcdctl 3.4 reports health on standard error.
    out=$(ctl endpoint health --cluster) || fail "endpoint health --cluster: $out"
    out+=$(grep 'is healthy' "$WORK/err" || true)
    matches "endpoint health --cluster" \
        "(http://127.0.0.1:[0-9]+ is healthy: successfully committed proposal: took = [0-9.]+[mµ]?s"$'\n?'"){3}" \
        "$out"
    matches "hashes are equal" 1 "$(ctl endpoint hashkv --cluster | cut -d, -f2 | sort -u | wc -l)"
    matches "status names one leader" 1 "$(leaders --cluster | wc -l)"
    ENDPOINTS=127.0.0.1:${clients[1]},127.0.0.1:${clients[2]},127.0.0.1:${clients[3]}

    leader=$(leaders)
    target=$(ctl endpoint status | grep -v "$leader" | head -n 1 | cut -d, -f2 | tr -d ' ')
    matches "move-leader" "Leadership transferred from $leader to $target" "$(ctl move-leader "$target")"
    matches "the new leader" "$target" "$(leaders)"

    new=$(free_port)
    peers[4]=$(free_port)
    out=$(change_membership member add infra4 --learner --peer-urls="http://127.0.0.1:${peers[4]}")
    id=$(sed -n 's/^Member  *\([0-9a-f]*\) added .*/\1/p' <<<"$out")
    matches "member add" '"infra4"' "$(sed -n 's/^ETCD_NAME=//p' <<<"$out")"
    matches "the state to start with" '"existing"' "$(sed -n 's/^ETCD_INITIAL_CLUSTER_STATE=//p' <<<"$out")"
    cluster=$(sed -n 's/^ETCD_INITIAL_CLUSTER="\(.*\)"/\1/p' <<<"$out")
    matches "not started yet" "$id, unstarted, , http://127.0.0.1:${peers[4]}, , true" \
        "$(ctl member list | grep "$id")"
    matches "promoting an empty learner" \
        "Error: etcdserver: can only promote a learner member which is in sync with leader" \
        "$(refusal member promote "$id")"
    start infra4 "${peers[4]}" "$new" "$cluster" existing
    for _ in $(seq 300); do
        if out=$(ctl member promote "$id"); then break; fi
        sleep 0.1
    done
    matches "member promote" "Member  *$id promoted in cluster  *[0-9a-f]+" "$out"
    ENDPOINTS=$ENDPOINTS,127.0.0.1:$new
    wait_until_healthy
    matches "the new member has the data" $'foo\nbar' "$("$CTL" --endpoints="127.0.0.1:$new" get foo)"

    matches "another member's URLs" "Error: etcdserver: Peer URLs already exists" \
        "$(refusal member update "$id" --peer-urls="http://127.0.0.1:${peers[1]}")"
    matches "member update" "Member  *$id updated in cluster  *[0-9a-f]+" \
        "$(ctl member update "$id" --peer-urls="http://127.0.0.1:${peers[4]},http://localhost:${peers[4]}")"
    ENDPOINTS=127.0.0.1:${clients[1]},127.0.0.1:${clients[2]},127.0.0.1:${clients[3]}
    matches "member remove" "Member  *$id removed from cluster  *[0-9a-f]+" "$(change_membership member remove "$id")"
    wait "${PIDS[3]}" 2>/dev/null || true
    unset 'PIDS[3]'
    matches "removing the member again" "Error: etcdserver: member not found" "$(refusal member remove "$id")"
    matches "three are left" 3 "$(ctl member list | wc -l)"
    stop_members
}

[ $# -gt 0 ] || set -- "$(command -v etcdctl)" "$BUILT/etcdctl"
for CTL in "$@"; do
    [ -x "$CTL" ] || fail "$CTL is missing"
    session
done
echo "cluster: $CHECKS checks passed"
