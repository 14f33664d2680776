#!/usr/bin/env bash
# Trilith takes over a real etcd's data directory: after SIGTERM and after SIGKILL, with and without raft snapshots.
# Keys, revisions and HashKV must match, and watches from old revisions and new writes must work. The data then returns
# to etcd through a snapshot that etcd's etcdutl restores, and Trilith takes it over again. Finally, Trilith takes over
# a running etcd 3.4 cluster, one member at a time, and joins one.

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

OURS=$SERVER
REAL_ETCD=$(command -v etcd)
# Debian's etcd 3.4, the oldest release that Trilith can take over.
ETCD_3_4=/usr/bin/etcd

at() {
    local port=$1
    shift
    etcdctl --endpoints="127.0.0.1:$port" "$@"
}

# start_on PORT DIR: starts $SERVER on a new or existing data directory.
start_on() {
    local port=$1 dir=$2
    env -i PATH="$PATH" "$SERVER" --data-dir="$dir" --listen-client-urls="http://127.0.0.1:$port" \
        --advertise-client-urls="http://127.0.0.1:$port" --listen-peer-urls="http://127.0.0.1:$PEER" \
        --initial-advertise-peer-urls="http://127.0.0.1:$PEER" --initial-cluster="default=http://127.0.0.1:$PEER" \
        >"$SERVER_LOG" 2>&1 &
    SERVER_PID=$!
    for _ in $(seq 300); do
        kill -0 "$SERVER_PID" 2>/dev/null || fail "the server exited during startup"
        at "$port" endpoint health >/dev/null 2>&1 && return
        sleep 0.1
    done
    fail "the server is not healthy after 30 seconds"
}

hash_of() {
    at "$1" endpoint hashkv -w json | sed 's/.*"hash":\([0-9]*\).*/\1/'
}

keys_of() {
    at "$1" get --prefix / -w json | sed 's/"header":{[^}]*},//'
}

# fill PORT COUNT
fill() {
    local port=$1 i lease
    lease=$(at "$port" lease grant 36000 | sed 's/lease \([0-9a-f]*\) .*/\1/')
    for i in $(seq "$2"); do
        at "$port" put "/k/$((i % 37))" "value $i" >/dev/null
    done
    at "$port" put /leased x --lease="$lease" >/dev/null
    at "$port" del /k/3 >/dev/null
    at "$port" txn <<<$'\n\nput /txn/1 a\nput /txn/2 b\n\n\n' >/dev/null
    at "$port" compaction 10 >/dev/null
    at "$port" put /last "of all" >/dev/null
}

# check_takeover SIGNAL COUNT FLAGS...
check_takeover() {
    local signal=$1 count=$2 port keys hash out members
    shift 2
    port=$(free_port)
    PEER=$(free_port)
    rm -rf "$WORK/dir"
    SERVER=$REAL_ETCD start_on "$port" "$WORK/dir"
    if [ $# -gt 0 ]; then
        # Starts again through a wrapper that adds this run's flags.
        stop_server
        rm -rf "$WORK/dir"
        printf '#!/bin/sh\nexec %s "$@" %s\n' "$REAL_ETCD" "$*" >"$WORK/etcd"
        chmod +x "$WORK/etcd"
        SERVER=$WORK/etcd start_on "$port" "$WORK/dir"
    fi
    fill "$port" "$count"
    keys=$(keys_of "$port")
    hash=$(hash_of "$port")
    kill "-$signal" "$SERVER_PID"
    wait "$SERVER_PID" 2>/dev/null || true
    SERVER_PID=
    SERVER=$OURS start_on "$port" "$WORK/dir"
    [ "$(keys_of "$port")" = "$keys" ] || fail "the keys differ after SIG$signal, $count puts"
    [ "$(hash_of "$port")" = "$hash" ] || fail "HashKV differs: $hash, $(hash_of "$port")"
    [ -e "$WORK/dir/member/snap/db.etcd" ] || fail "etcd's database is not kept"
    out=$(timeout 3 etcdctl --endpoints="127.0.0.1:$port" watch /last --rev=11 || true)
    [[ $out == *"of all"* ]] || fail "a watch from an old revision returned: $out"
    at "$port" put /goes on >/dev/null
    keys=$(keys_of "$port")
    at "$port" snapshot save "$WORK/back" >/dev/null 2>&1
    stop_server
    SERVER=$OURS start_on "$port" "$WORK/dir"
    [ "$(keys_of "$port")" = "$keys" ] || fail "the keys differ after a restart"
    stop_server
    rm -rf "$WORK/dir" "$WORK/restored"
    etcdutl snapshot restore "$WORK/back" --data-dir "$WORK/restored" --name default \
        --initial-cluster "default=http://127.0.0.1:$PEER" \
        --initial-advertise-peer-urls "http://127.0.0.1:$PEER" --initial-cluster-token another \
        >/dev/null 2>&1 || fail "etcd's etcdutl cannot restore the snapshot"
    SERVER=$REAL_ETCD start_on "$port" "$WORK/restored"
    [ "$(keys_of "$port")" = "$keys" ] || fail "the keys differ after the return to etcd"
    members=$(at "$port" member list)
    stop_server
    # etcdutl leaves the old cluster's members in the database, where etcd ignores them.
    SERVER=$OURS start_on "$port" "$WORK/restored"
    [ "$(keys_of "$port")" = "$keys" ] || fail "the keys differ after the takeover of the restored directory"
    [ "$(at "$port" member list)" = "$members" ] || fail "the members differ: $members, $(at "$port" member list)"
    stop_server
    rm -f "$WORK/back"
}

CLIENTS=()
PEERS=()
PIDS=()

stop_members() {
    kill "${PIDS[@]}" 2>/dev/null || true
    wait "${PIDS[@]}" 2>/dev/null || true
}

# start_member N FLAGS...: starts $SERVER as member N, on its existing data directory if it has one.
start_member() {
    local client=http://127.0.0.1:${CLIENTS[$1]} peer=http://127.0.0.1:${PEERS[$1]}
    env -i PATH="$PATH" "$SERVER" --name="m$1" --data-dir="$WORK/m$1" --listen-client-urls="$client" \
        --advertise-client-urls="$client" --listen-peer-urls="$peer" --initial-advertise-peer-urls="$peer" "${@:2}" \
        >"$WORK/m$1.log" 2>&1 &
    PIDS[$1]=$!
}

# eventually COMMAND...: retries the command until it succeeds, for up to 30 seconds.
eventually() {
    local end=$((SECONDS + 30))
    until "$@" >"$WORK/out" 2>&1; do
        [ "$SECONDS" -lt "$end" ] || fail "timed out after 30 seconds: $*: $(tail -n 1 "$WORK/out")"
        sleep 0.1
    done
}

# all_have KEY MEMBER...: succeeds if the members are running, have the key and report the same hash.
all_have() {
    local key=$1 member port hashes=
    shift
    for member in "$@"; do
        port=${CLIENTS[$member]}
        kill -0 "${PIDS[$member]}" || { echo "member $member ended: $(tail -n 1 "$WORK/m$member.log")"; return 1; }
        [ "$(at "$port" get "$key" --print-value-only)" = there ] || return 1
        hashes+=$(hash_of "$port")$'\n' || return 1
    done
    echo "$hashes"
    [ "$(sort -u <<<"${hashes%$'\n'}" | wc -l)" = 1 ]
}

# A learner serves only serializable reads.
learner_has() {
    [ "$(at "${CLIENTS[4]}" get "$1" --consistency=s --print-value-only)" = there ]
}

# Three voters and a learner. etcd 3.4 crashes on a log entry that it does not know, so Trilith must not propose one
# while a 3.4 member remains.
check_cluster_takeover() {
    local member cluster learner first
    trap 'stop_members; cleanup' EXIT
    for member in 1 2 3 4; do
        CLIENTS[member]=$(free_port)
        PEERS[member]=$(free_port)
    done
    first=${CLIENTS[1]}
    cluster=m1=http://127.0.0.1:${PEERS[1]},m2=http://127.0.0.1:${PEERS[2]},m3=http://127.0.0.1:${PEERS[3]}
    for member in 1 2 3; do SERVER=$ETCD_3_4 start_member "$member" --initial-cluster="$cluster"; done
    # The request is refused until the members have been connected for five seconds.
    eventually at "$first" member add m4 --learner --peer-urls="http://127.0.0.1:${PEERS[4]}"
    learner=$(sed -n 's/^Member *\([0-9a-f]*\) added.*/\1/p' "$WORK/out")
    cluster+=,m4=http://127.0.0.1:${PEERS[4]}
    SERVER=$ETCD_3_4 start_member 4 --initial-cluster="$cluster" --initial-cluster-state=existing
    for member in 4 1 2 3; do
        eventually at "$first" put "/before/$member" there
        eventually all_have "/before/$member" 1 2 3
        eventually learner_has "/before/$member"
        kill -KILL "${PIDS[$member]}"
        wait "${PIDS[$member]}" 2>/dev/null || true
        SERVER=$OURS start_member "$member" --initial-cluster="$cluster"
        eventually all_have "/before/$member" 1 2 3
    done
    eventually at "$first" member promote "$learner"
    eventually all_have /before/3 1 2 3 4
    stop_members
}

# A new member has no cluster version until it has applied the log, and must not propose anything before that.
check_join() {
    local cluster=m5=http://127.0.0.1:${PEERS[1]} first=${CLIENTS[1]}
    CLIENTS[5]=$first PEERS[5]=${PEERS[1]}
    SERVER=$ETCD_3_4 start_member 5 --initial-cluster="$cluster"
    eventually at "$first" put /joined there
    eventually at "$first" member add m4 --learner --peer-urls="http://127.0.0.1:${PEERS[4]}"
    rm -r "$WORK/m4"
    SERVER=$OURS start_member 4 --initial-cluster="$cluster,m4=http://127.0.0.1:${PEERS[4]}" \
        --initial-cluster-state=existing
    eventually learner_has /joined
    eventually at "$first" put /later there
    [[ $(at "$first" member list) == *', started, m4,'* ]] || fail "etcd 3.4 does not know the new member's name"
    stop_members
}

check_takeover TERM 60
check_takeover KILL 60
check_takeover KILL 150 --snapshot-count=100
check_takeover TERM 150 --snapshot-count=100
check_cluster_takeover
check_join
echo "takeover of etcd's data directories and return to etcd: ok"
