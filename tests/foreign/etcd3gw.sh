#!/usr/bin/env bash
# Runs the test suite of Python's etcd3gw, a client of the JSON gateway. It expects a server on port 2379.

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

VERSION=2.8.0
PASSED=39

python3 -m venv "$WORK/venv"
"$WORK/venv/bin/pip" install --quiet --disable-pip-version-check etcd3gw==$VERSION pytest==9.2.0 oslotest==6.2.0
(cd "$WORK" && "$WORK/venv/bin/pip" download --quiet --disable-pip-version-check --no-deps --no-binary etcd3gw \
    etcd3gw==$VERSION && tar xzf "etcd3gw-$VERSION.tar.gz")

cd "$WORK/etcd3gw-$VERSION"

run_tests() {
    "$WORK/venv/bin/python" -m pytest -q -W ignore -p no:cacheprovider etcd3gw/tests | tee "$WORK/pytest.txt"
    grep -q "^$PASSED passed" "$WORK/pytest.txt" || fail "not all of the $PASSED tests ran"
}
directly_and_through_proxy run_tests
