#!/usr/bin/env bash
# Checks that PROXY, with a namespace, shares watches and keep-alive streams and caches serializable ranges. The
# member's metrics show what reaches it.

source "$(dirname "${BASH_SOURCE[0]}")/../foreign/lib.sh"

PROXY=${PROXY:-$SERVER}
CTL=etcdctl
SCHEME=http
CLIENTS=(1 2 3 4)
PIDS=()
trap 'kill "${PIDS[@]}" 2>/dev/null || true; cleanup' EXIT

direct() {
    PORT=$MEMBER ctl "$@"
}

# metric PATTERN: the sum of the member's matching samples.
metric() {
    curl --silent --fail "http://127.0.0.1:$MEMBER/metrics" |
        awk -v pattern="^$1" '$1 ~ pattern { sum += $2 } END { print sum + 0 }'
}

calls() {
    metric "grpc_server_started_total.*\"$1\""
}

# eventually WHAT EXPECTED COMMAND...
eventually() {
    local began=$SECONDS found
    until found=$("${@:3}") && [ "$found" = "$2" ] || [ $((SECONDS - began)) -gt 20 ]; do sleep 0.1; done
    expect "$1" "$2" "$found"
}

# client NAME ARGUMENTS...: runs etcdctl in the background, with its output in the file NAME.
client() {
    : >"$1"
    etcdctl --endpoints="127.0.0.1:$PORT" "${@:2}" >>"$1" &
    PIDS+=($!)
}

namespace() {
    direct put outside 1 >/dev/null
    expect "a put" OK "$(ctl put key 1)"
    expect "all keys of the member" "$(lines app/key 1 outside 1)" "$(direct get --prefix "")"
    expect "all keys of the proxy" "$(lines key 1)" "$(ctl get --prefix "")"
    expect "a transaction" "$(lines SUCCESS "" key 1)" "$(ctl txn <<<$'value("key") = "1"\n\nget key\n\n\n')"
    expect "a deletion of all keys" 1 "$(ctl del --prefix "")"
    expect "keys outside remain" "$(lines outside 1)" "$(direct get --prefix "")"
}

# Prints how many of two equal serializable reads reach the member. A loaded machine may let an entry expire.
uncached_reads() {
    local before
    ctl put cached old >/dev/null
    before=$(calls Range)
    for _ in 1 2; do ctl get --consistency=s cached; done >reads
    echo $(($(calls Range) - before))
}

cache() {
    eventually "ranges on the member" 1 uncached_reads
    expect "both results" "$(lines cached old cached old)" "$(cat reads)"
    ctl put cached new >/dev/null
    expect "a read after a write" "$(lines cached new)" "$(ctl get --consistency=s cached)"
    direct put app/cached newer >/dev/null
    expect "a linearizable read" "$(lines cached newer)" "$(ctl get cached)"
}

# etcdctl does not report that a watcher exists, so this writes a key and prints whether one has arrived in FILE.
ping_watcher() {
    direct put app/jobs/ping "" >/dev/null
    head -n 1 "$1"
}

watches() {
    local before n
    before=$(metric etcd_debugging_mvcc_watcher_total)
    for n in "${CLIENTS[@]}"; do
        client "watch$n" watch --prefix jobs/
        eventually "watcher $n is ready" PUT ping_watcher "watch$n"
    done
    direct put jobs/1 outside >/dev/null
    ctl put jobs/1 a >/dev/null
    direct put app/jobs/2 b >/dev/null
    for n in "${CLIENTS[@]}"; do
        eventually "events of watcher $n" "$(lines jobs/1 a PUT jobs/2 b)" sed -n '/^jobs.1$/,$p' "watch$n"
    done
    eventually "watchers on the member" $((before + 1)) metric etcd_debugging_mvcc_watcher_total
}

keep_alives() {
    local id n
    id=$(ctl lease grant 9 | cut -d' ' -f2)
    # etcd's proxy answers a further client only with the next renewal. The dial timeout limits that wait.
    for n in "${CLIENTS[@]}"; do client "lease$n" --dial-timeout=20s lease keep-alive "$id"; done
    for n in "${CLIENTS[@]}"; do
        eventually "keep-alive $n" "lease $id keepalived with TTL(9)" head -n 1 "lease$n"
    done
    expect "keep-alive streams on the member" 1 "$(calls LeaseKeepAlive)"
}

MEMBER=$(free_port)
start_member "$MEMBER"
PORT=$(free_port)
start_proxy "$PORT" --endpoints="127.0.0.1:$MEMBER" --namespace=app/
cd "$WORK"
for scenario in namespace cache watches keep_alives; do $scenario; done
echo "proxy sharing: $CHECKS checks passed"
