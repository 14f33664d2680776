#!/usr/bin/env bash
# The way from etcd 3.4 with v2 keys to Trilith, as docs/v2.md describes it: Trilith refuses the data directory, etcd
# starts on it again, `etcdctl copy-v2` copies the keys, and Trilith takes the member over.

# shellcheck source=tests/foreign/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
# shellcheck source=tests/foreign/v2-lib.sh
source "$ROOT/tests/foreign/v2-lib.sh"

urls m
start() {
    launch m "$@" --initial-cluster="m=${PEER[m]}"
}

# request METHOD PATH: the path is below /v2/keys, and has the fields as its query.
request() {
    curl --silent --show-error --fail --request "$1" "${CLIENT[m]}/v2/keys$2"
}

# Every node with its value, and whether it has a TTL.
nodes() {
    local path
    for path in / /_top /a/_hidden; do
        request GET "$path?recursive=true&sorted=true" | jq -c '.node | recurse(.nodes[]?) | [.key, .value, .ttl > 0]'
    done
}

by_age() {
    request GET "/$1" | jq -c '.node.nodes | sort_by(.createdIndex) | map(.value)'
}

copy() {
    "$(dirname "$SERVER")/etcdctl" --endpoints="${CLIENT[m]}" copy-v2 "${CLIENT[m]}" "$@" 2>&1
}

files() {
    find "$WORK/m" -type f -exec cksum {} + | sort
}

expect_refusal() {
    local before code=0
    before=$(files)
    : >"$WORK/m.log"
    start "$SERVER" --enable-v2
    wait "${PID[m]}" || code=$?
    expect "exit code" 1 "$code"
    grep -q "v2 store holds keys such as .*etcdctl copy-v2.*--trilith-discard-v2-store" "$WORK/m.log" ||
        fail "the refusal does not show the way: $(tail -n 1 "$WORK/m.log")"
    expect "the files after the refusal" "$before" "$(files)"
}

# A member cannot refuse what a member of etcd writes to its v2 store later, so it warns.
urls other
cluster=--initial-cluster=m=${PEER[m]},other=${PEER[other]}
launch m "$ETCD_3_4" "$cluster" --enable-v2
launch other "$ETCD_3_4" "$cluster"
ready m other
etcdctl --endpoints="${CLIENT[other]}" put v3 key >/dev/null
halt TERM other
launch other "$SERVER" "$cluster"
ready m other
request PUT "/binary?value=%FF" >/dev/null
expect "a read after a v2 write" key "$(etcdctl --endpoints="${CLIENT[other]}" get v3 --print-value-only)"
halt TERM other
grep -q "the log has writes to etcd's v2 store" "$WORK/other.log" || fail "the member does not warn"
halt KILL m
rm -r "$WORK/m"

# Keys that were deleted again are no reason to refuse.
start "$ETCD_3_4" --enable-v2
ready m
request PUT "/gone/key?value=%FF" >/dev/null
request DELETE "/gone?recursive=true" >/dev/null
halt TERM m
start "$SERVER"
ready m
halt TERM m
rm -r "$WORK/m"

# The first refusal is for keys that are only in the log, and the second for those in a snapshot file.
start "$ETCD_3_4" --enable-v2
ready m
for fields in "/a/b?value=1" "/a/_hidden/_deeper?value=2" "/_top?value=3" "/empty?dir=true" "/ttl?value=4&ttl=9000" \
    "/mortal?dir=true&ttl=9000" "/mortal/child?value=5" "/old/z?value=first" "/old/a?value=second" "/later?value=6"; do
    request PUT "$fields" >/dev/null
done
halt KILL m
expect_refusal

start "$ETCD_3_4" --enable-v2 --snapshot-count=20
ready m
for number in $(seq 100); do request POST "/queue?value=$number" >/dev/null; done
request DELETE "/queue/$(request GET '/queue?sorted=true' | jq -r '.node.nodes[0].key[7:]')" >/dev/null
halt TERM m
expect_refusal

start "$ETCD_3_4" --enable-v2
ready m
[[ $(copy) == "110 nodes copied, 0 unchanged, 0 deleted"*"hidden nodes"* ]] || fail "no warning about hidden nodes"
request DELETE /later >/dev/null
request PUT "/a/b?value=changed" >/dev/null
[[ $(copy /_top) == *'such as "/later", are not at the source'* ]] || fail "no warning about a deleted node"
expect "the last copy" "4 nodes copied, 108 unchanged, 1 deleted" "$(copy --source-data-dir="$WORK/m" --delete)"
expected=$(nodes)
halt TERM m

expect_refusal
start "$SERVER" --enable-v2 --trilith-discard-v2-store
ready m
expect "the nodes after the takeover" "$expected" "$(nodes)"
expect "a hidden node in a hidden directory" 2 "$(v2ctl m get /a/_hidden/_deeper)"
expect "the order of creation" '["first","second"]' "$(by_age old)"
expect "the leases" "found 2 leases" "$(etcdctl --endpoints="${CLIENT[m]}" lease list | head -n 1)"

# A directory that Trilith has taken over needs no flag, although it still has etcd's snapshot files.
halt TERM m
start "$SERVER" --enable-v2
ready m
request POST "/queue?value=new" >/dev/null
expect "the end of the queue" '["100","new"]' "$(request GET /queue | jq -c '.node.nodes[-2:] | map(.value)')"
echo "migration of v2 keys: $CHECKS checks passed"
