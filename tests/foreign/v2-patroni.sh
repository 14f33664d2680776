#!/usr/bin/env bash
# Patroni manages two PostgreSQL servers through its `etcd:` backend, which is the v2 API, on three members. Members
# are killed: one at a time, a majority, and while the primary fails. There must never be two primaries.

# shellcheck source=tests/foreign/patroni-lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/patroni-lib.sh"
# shellcheck source=tests/foreign/v2-lib.sh
source "$ROOT/tests/foreign/v2-lib.sh"

MONITOR=
trap '[ -z "$MONITOR" ] || kill "$MONITOR"; stop_cluster; halt_all; cleanup' EXIT

urls a b c
start() {
    launch "$1" "$SERVER" --initial-cluster="a=${PEER[a]},b=${PEER[b]},c=${PEER[c]}" --enable-v2
}
for name in a b c; do start "$name"; done
ready a b c
DCS="etcd: {hosts: '${CLIENT[a]#*//},${CLIENT[b]#*//},${CLIENT[c]#*//}'}"

is_primary() { [ "$(sql "$1" 'select pg_is_in_recovery()')" = f ]; }
has_primary() { is_primary first || is_primary second; }
has_no_primary() { ! has_primary; }
has_row() { [ "$(sql "$1" "select count(*) from kept where word = '$2'")" = 1 ]; }

# The first server is asked before and after the second, so a failover in between does not count.
monitor() {
    while sleep 0.1; do
        if is_primary first && is_primary second && is_primary first; then echo two; else echo fine; fi
    done >"$WORK/samples"
}

# Kills each member in turn, for longer than Patroni's loop.
kill_each() {
    local name
    for name in a b c; do
        halt KILL "$name"
        sleep 3
        start "$name"
        ready "$name"
    done
}

# Sets `primary` and `replica`, and checks that a write reaches both.
replicate() {
    within $((TTL + 60)) "there is a primary" has_primary
    if is_primary first; then primary=first replica=second; else primary=second replica=first; fi
    sql "$primary" "create table if not exists kept (word text); insert into kept values ('$1')" >/dev/null
    within 60 "the $replica server has the row '$1'" has_row "$replica" "$1"
}

start_patroni first
within 60 "the first server leads" is first primary
start_patroni second
within 60 "the second server follows" is second replica
monitor &
MONITOR=$!

kill_each
replicate "after single members"
expect "the primary after the loss of single members" first "$primary"

halt KILL a b
within $((TTL + 20)) "the primary has stepped down without a quorum" has_no_primary
start a
start b
ready a b
replicate "after a majority"

failed=$primary began=$SECONDS
postmaster=$(head -n 1 "$WORK/home/$failed/postmaster.pid")
{ kill -KILL "${PATRONI_PID[$failed]}" "$postmaster" && wait "${PATRONI_PID[$failed]}"; } 2>/dev/null || true
kill_each
within $((2 * TTL + 40)) "the $replica server has taken over" is_primary "$replica"
took=$((SECONDS - began))

start_patroni "$failed"
within 90 "the $failed server follows" is "$failed" replica
kill_each
replicate "after the failover"
expect "the replica after the failover" "$failed" "$replica"
expect "all rows" 3 "$(sql "$replica" 'select count(*) from kept')"

expect "samples with two primaries" 0 "$(grep -c two "$WORK/samples" || true)"
echo "patroni with the v2 API: failover after $took s; one primary at most in $(wc -l <"$WORK/samples") samples"
