#!/usr/bin/env bash
# Runs the test suite of Python's etcd3 against a server on port 2379. The tests use the etcdctl commands of 3.4, so a
# wrapper passes `snapshot status` on to etcdutl.
#
# Skipped: test_member_list needs three members; test_user_pwd_auth fails on a current Python, because it patches a
# missing module; test_get_key_serializable and test_get_prefix_serializable stop members of a cluster that another
# tool has started.

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

VERSION=0.12.0
FILTER='not test_member_list and not test_user_pwd_auth
    and not test_get_key_serializable and not test_get_prefix_serializable'
PASSED=78

command -v etcdctl >/dev/null || fail "etcdctl is not in the path"
python3 -m venv "$WORK/venv"
# The package dates from 2020 and needs these versions. A newer protobuf rejects its generated code, a newer tenacity
# breaks its locks, and a newer hypothesis rejects its fixtures.
"$WORK/venv/bin/pip" install --quiet --disable-pip-version-check \
    grpcio==1.86.1 protobuf==3.20.3 six==1.17.0 tenacity==6.1.0 pytest==9.2.0 hypothesis==5.37.0 mock==5.2.0
(cd "$WORK" && "$WORK/venv/bin/pip" download --quiet --disable-pip-version-check --no-deps --no-binary etcd3 \
    etcd3==$VERSION && tar xzf "etcd3-$VERSION.tar.gz")

mkdir "$WORK/bin"
cat >"$WORK/bin/etcdctl" <<EOF
#!/usr/bin/env bash
[[ "\$*" != *" snapshot status "* ]] || exec etcdutl -w json snapshot status "\${@: -1}"
exec "$(command -v etcdctl)" "\$@"
EOF
chmod +x "$WORK/bin/etcdctl"

export PATH=$WORK/bin:$PATH
cd "$WORK/etcd3-$VERSION"
export PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python TEST_ETCD_VERSION=v3.4.23
export PYTHON_ETCD_HTTP_URL=http://127.0.0.1:2379

run_tests() {
    # With this seed, hypothesis generates no value that begins with a dash, which etcdctl would parse as a flag.
    "$WORK/venv/bin/python" -m pytest -q -W ignore -p no:cacheprovider --hypothesis-seed=0 \
        -k "${FILTER//$'\n'/ }" tests | tee "$WORK/pytest.txt"
    grep -q "^$PASSED passed" "$WORK/pytest.txt" || fail "not all of the $PASSED tests ran"
}
directly_and_through_proxy run_tests
