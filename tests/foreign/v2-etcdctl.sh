#!/usr/bin/env bash
# A session of Debian's `ETCDCTL_API=2 etcdctl` must print the same with etcd 3.4, with a Trilith member, and with
# Trilith's proxy in front of etcd 3.7. Then two members of etcd 3.4 find each other through the Trilith member, and
# a third process, of Trilith, becomes their proxy. Last, the proxy runs with TLS and authentication.

# shellcheck source=tests/foreign/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=tests/foreign/v2-lib.sh
source "$ROOT/tests/foreign/v2-lib.sh"

VARYING='s/ \[[0-9]+\]$//; s/[0-9]{20}/NAME/; s/[0-9a-f]{13,16}/ID/; s/:[0-9]{5}/:PORT/g; s/name=[a-z]+//'

# session NAME: prints each command with its output and its exit code, without indexes and addresses.
session() {
    local words index
    index=$(v2ctl "$1" --output=extended set /start 0 | sed -n 's/^Index: //p')
    while read -ra words; do
        echo "> ${words[*]}"
        v2ctl "$1" "${words[@]/INDEX/$index}" </dev/null 2>&1 || echo "exit code $?"
    done <<'END' | sed -E "$VARYING"
set /a/b one
get /a/b
get --quorum /a
mk /a/b two
mk /a/c two
update /a/c three
update /a/missing three
set --swap-with-value=two /a/c four
set --swap-with-value=three /a/c four
set --swap-with-index=INDEX /start 1
mkdir /a/d
mkdir /a/d
setdir --ttl=100 /e
updatedir --ttl=200 /e
mk --in-order /queue first
set /a/_hidden five
ls --sort -p /a
ls --sort --recursive /
rm /a
rmdir /a
rm --with-value=two /a/b
rm --with-value=one /a/b
rmdir /a/d
rm --recursive /a
get /a/c
watch --after-index=INDEX --recursive /a
set --ttl=1 /short lived
watch /short
get /short
member list
cluster-health
END
}

urls old member behind proxy
launch old "$ETCD_3_4" --initial-cluster="old=${PEER[old]}" --enable-v2
launch member "$SERVER" --initial-cluster="member=${PEER[member]}" --enable-v2
launch behind "$ETCD37/etcd" --initial-cluster="behind=${PEER[behind]}"
launch proxy "$SERVER" --initial-cluster="behind=${PEER[behind]}" --proxy=on
ready old member behind proxy

expected=$(session old)
[[ $expected == *"[set] /a/b"*"cluster is healthy" ]] || fail "the session with etcd 3.4 has failed: $expected"
expect "the session with a member" "$expected" "$(session member)"
expect "the session with a proxy in front of etcd 3.7" "$expected" "$(session proxy)"

# The deepest path must fit into a transaction of etcd.
deepest=$(printf '/%080d' {1..50})
expect "the deepest path" deep "$(v2ctl proxy set "$deepest" deep)"

urls first second late
v2ctl member set /discovery/token/_config/size 2 >/dev/null
discovery=--discovery=${CLIENT[member]}/v2/keys/discovery/token
launch first "$ETCD_3_4" "$discovery"
launch second "$ETCD_3_4" "$discovery"
ready first second
launch late "$SERVER" "$discovery" --discovery-fallback=proxy
ready late
found=$(session late)
expect "the session with a proxy in front of etcd 3.4" "${expected%> member list*}" "${found%> member list*}"

# The name in the proxy's certificate must not become the user of its clients.
cd "$WORK"
key=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1)
openssl req -x509 "${key[@]}" -subj /CN=authority -keyout ca.key -out ca.crt 2>/dev/null
openssl req -x509 "${key[@]}" -subj /CN=root -keyout root.key -out root.crt -CA ca.crt -CAkey ca.key \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE 2>/dev/null
lines "cacert = ca.crt" "cert = root.crt" "key = root.key" >.curlrc
export CURL_HOME=$WORK

urls secure front
CLIENT[secure]=${CLIENT[secure]/http/https} CLIENT[front]=${CLIENT[front]/http/https}
flags=(--initial-cluster="secure=${PEER[secure]}" --cert-file=root.crt --key-file=root.key --trusted-ca-file=ca.crt)
launch secure "$ETCD37/etcd" "${flags[@]}" --client-cert-auth --bcrypt-cost=4
launch front "$SERVER" "${flags[@]}" --proxy=on
ready secure front
as_root=(--endpoints="${CLIENT[secure]}" --cacert=ca.crt --cert=root.crt --key=root.key)
etcdctl "${as_root[@]}" user add root:secret >/dev/null
etcdctl "${as_root[@]}" auth enable >/dev/null 2>&1

flags=(--ca-file=ca.crt --cert-file=root.crt --key-file=root.key)
expect "a write with a password" one "$(v2ctl front "${flags[@]}" --username=root:secret set /k one)"
expect "a read without one" 110 "$(curl --silent "${CLIENT[front]}/v2/keys/k" | jq .errorCode)"
expect "a copy from a source with TLS and a password" "0 nodes copied, 1 unchanged, 0 deleted" \
    "$("$(dirname "$SERVER")/etcdctl" "${as_root[@]}" copy-v2 "${CLIENT[front]}" --source-user=root:secret \
        --source-cacert=ca.crt --source-cert=root.crt --source-key=root.key 2>/dev/null)"
echo "etcdctl with the v2 API: $CHECKS checks passed"
