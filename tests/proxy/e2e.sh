#!/usr/bin/env bash
# Runs etcd's end-to-end tests of its proxies, unchanged, with SERVER as both proxy and member. They are compiled from
# the Go module that tests/etcd37 pins, and use fixed ports.

source "$(dirname "${BASH_SOURCE[0]}")/../foreign/lib.sh"

MODULE=go.etcd.io/etcd/tests/v3
TESTS='^Test(Grpc[Pp]roxy|Gateway$)'
PASSED=5

cd "$ROOT/tests/etcd37"
# With -trimpath, Go reuses the packages that it compiled for etcd.
go test -c -vet=off -trimpath -o "$WORK/e2e" "$MODULE/e2e"
# The tests expect the layout of etcd's repository.
mkdir -p "$WORK/bin" "$WORK/tests/e2e"
ln -s "$(go list -m -f '{{.Dir}}' "$MODULE")/fixtures" "$WORK/tests"
ln -s "$SERVER" "$WORK/bin/etcd"
ln -s "$ETCD37/etcdctl" "$ETCD37/etcdutl" "$WORK/bin"
cd "$WORK/tests/e2e"

# The PID namespace ends the servers that a failed test leaves behind.
isolated=()
[ "$(id -u)" != 0 ] ||
    isolated=(unshare --net --pid --kill-child --mount-proc sh -c 'ip link set lo up && exec "$@"' sh)
TMPDIR=$WORK EXPECT_DEBUG=true "${isolated[@]}" "$WORK/e2e" -test.v -test.timeout=3m -test.run="$TESTS" \
    >"$WORK/out" 2>&1 || fail "$(cat "$WORK/out")"
grep '^--- ' "$WORK/out"
expect "tests that passed" "$PASSED" "$(grep -c '^--- PASS' "$WORK/out")"
