#!/usr/bin/env bash
# Patroni manages a PostgreSQL primary and a replica through the JSON gateway. After the primary is killed, the replica
# must take over with all data.

source "$(dirname "${BASH_SOURCE[0]}")/patroni-lib.sh"

PORT=$(free_port)
start_server "$PORT"
# With a proxy, Patroni must not connect to the addresses in the member list.
DCS="etcd3: {host: '127.0.0.1:$PORT', use_proxies: $([ -n "$PROXY" ] && echo true || echo false)}"
start_patroni first
within 60 "the first server leads" is first primary
start_patroni second
within 60 "the second server follows" is second replica
sql first "create table kept (word text); insert into kept values ('written')" >/dev/null
follows() { [ "$(sql second 'select word from kept')" = written ]; }
within 20 "the second server has replicated the row" follows

postmaster=$(head -n 1 "$WORK/home/first/postmaster.pid")
began=$SECONDS
{ kill -KILL "${PATRONI_PID[first]}" "$postmaster" && wait "${PATRONI_PID[first]}"; } 2>/dev/null || true
takes_writes() { [ "$(sql second "insert into kept values ('more')")" = "INSERT 0 1" ]; }
within $((TTL + 40)) "the second server takes writes" takes_writes
is second primary || fail "Patroni does not say that the second server leads"
expect "all rows" "$(lines written more)" "$(sql second 'select word from kept')"
echo "patroni: the second server took writes $((SECONDS - began)) s after the first was killed"
