#!/usr/bin/env bash
# Runs the test suite of the Rust crate etcd-client, which expects a server on port 2379.
#
# The crate marks two tests as ignored: test_auth, which needs a user and runs separately here, and test_cluster, which
# adds members that never start.

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

VERSION=0.17.0
TESTS=(test_put test_get test_delete test_compact test_txn test_watch test_grant_revoke test_keep_alive
    test_time_to_live test_leases test_lock test_election test_alarm test_status test_defragment test_hash test_hash_kv
    test_snapshot test_move_leader test_role test_user test_remove_and_add_endpoint)

# A dummy package that depends on the crate makes cargo download its source.
mkdir -p "$WORK/fetch/src"
cat >"$WORK/fetch/Cargo.toml" <<EOF
[package]
name = "fetch"
version = "0.0.0"
edition = "2021"
[dependencies]
etcd-client = "=$VERSION"
[workspace]
EOF
touch "$WORK/fetch/src/lib.rs"
(cd "$WORK/fetch" && cargo fetch --quiet)
source=$(cd "$WORK/fetch" && cargo metadata --format-version 1 --quiet | python3 -c '
import json, os, sys
packages = json.load(sys.stdin)["packages"]
print(next(os.path.dirname(p["manifest_path"]) for p in packages if p["name"] == "etcd-client"))')
cp -r "$source" "$WORK/etcd-client"
printf '\n[workspace]\n' >>"$WORK/etcd-client/Cargo.toml"

cd "$WORK/etcd-client"
export CARGO_TARGET_DIR=$TARGET/foreign
cargo build --quiet --locked --tests

run_tests() {
    # test_auth enables authentication, which requires the root user.
    etcdctl --endpoints=127.0.0.1:2379 user add root:rootpwd >/dev/null
    etcdctl --endpoints=127.0.0.1:2379 user grant-role root root >/dev/null
    # The tests run serially, because a compaction would remove revisions that another test has just written.
    cargo test --quiet --locked --test client -- --exact --test-threads=1 "${TESTS[@]}" | tee "$WORK/client.txt"
    cargo test --quiet --locked --test client -- --exact --ignored test_auth | tee "$WORK/auth.txt"
    cargo test --quiet --locked --test namespace -- --test-threads=1 | tee "$WORK/namespace.txt"
    grep -q "test result: ok. ${#TESTS[@]} passed" "$WORK/client.txt" || fail "not all of the ${#TESTS[@]} tests ran"
    grep -q "test result: ok. 1 passed" "$WORK/auth.txt" || fail "the test of authentication did not run"
    grep -q "test result: ok. 1 passed" "$WORK/namespace.txt" || fail "the test of namespaces did not run"
}
directly_and_through_proxy run_tests
