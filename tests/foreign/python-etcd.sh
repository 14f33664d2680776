#!/usr/bin/env bash
# Runs the integration tests of python-etcd, a client of the v2 API. They start and kill their own members, on ports
# 6001 to 6003 and 8001 to 8003. They date from etcd 2, so a wrapper adds --enable-v2 and renames --ca-file.
#
# With --short, only the classes that start one cluster each and need no certificates run. Two functions are marked
# by their authors as no tests.

# shellcheck source=tests/foreign/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

VERSION=0.4.5
classes=Test passed=21
[ "${1:-}" != --short ] || classes='TestSimple or TestErrors or TestWatch' passed=13

python3 -m venv "$WORK/venv"
# The package dates from 2017. A newer pyOpenSSL lacks the classes with which its tests make certificates.
packages=(pytest==9.2.0 urllib3==1.26.20 dnspython==2.7.0 mock==5.2.0 pynose==1.5.6 pyOpenSSL==24.2.1)
"$WORK/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile "${packages[@]}"
cd "$WORK"
"$WORK/venv/bin/pip" download --quiet --disable-pip-version-check --no-deps --no-binary python-etcd \
    "python-etcd==$VERSION"
tar xzf "python-etcd-$VERSION.tar.gz"

mkdir "$WORK/bin"
cat >"$WORK/bin/etcd" <<EOF
#!/usr/bin/env bash
exec "$SERVER" --enable-v2 "\${@/#-ca-file/-trusted-ca-file}" >>"$SERVER_LOG" 2>&1
EOF
chmod +x "$WORK/bin/etcd"

# The tests sign their certificates with SHA-1, which the client's OpenSSL refuses by default.
export OPENSSL_CONF=$WORK/openssl.cnf
lines 'openssl_conf = a' '[a]' 'ssl_conf = b' '[b]' 'system_default = c' '[c]' 'CipherString = DEFAULT:@SECLEVEL=0' \
    >"$OPENSSL_CONF"

cd "python-etcd-$VERSION/src"
# Python 3.12 has removed this alias.
sed -i 's/assertEquals/assertEqual/' etcd/tests/integration/*.py
# The tests run local functions in child processes, which Python no longer forks by default.
lines 'import multiprocessing' 'multiprocessing.set_start_method("fork")' >conftest.py
PATH=$WORK/bin:$PATH TMPDIR=$WORK "$WORK/venv/bin/python" -m pytest -q -W ignore -p no:cacheprovider -k "$classes" \
    etcd/tests/integration | tee "$WORK/pytest.txt"
grep -q "^$passed passed" "$WORK/pytest.txt" || fail "not all of the $passed tests ran"
