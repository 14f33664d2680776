#!/usr/bin/env bash
# Checks that existing etcd setups start Trilith unchanged: configuration files, unit files, start scripts and a
# Procfile, in the form that projects publish. Each server must become healthy and serve a put and a get.
#
# The setups use etcd's default ports and paths. As root, the script runs in private network and mount namespaces.
# Otherwise the ports must be free, and the unit files are skipped.

if [ "$(id -u)" = 0 ] && [ -z "${IN_NAMESPACE:-}" ]; then
    IN_NAMESPACE=1 exec unshare --net --mount "${BASH:-bash}" "$0" "$@"
fi
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[ -x "$SERVER" ] || fail "$SERVER is missing: build it first"
SERVER=$(realpath "$SERVER")
mkdir "$WORK/bin" "$WORK/run" "$WORK/tls"
ln -s "$SERVER" "$WORK/bin/etcd"
if [ -n "${IN_NAMESPACE:-}" ]; then
    ip link set lo up
    # Packages and unit files expect the binary and its data here.
    mount --bind "$SERVER" /usr/bin/etcd
    mount -t tmpfs -o mode=777 tmpfs /var/lib/etcd
fi

TLS=()

# ready ENDPOINT...: waits until all are healthy, then writes a key through the first and reads it from the last.
ready() {
    local endpoints
    endpoints=$(IFS=,; echo "$*")
    for _ in $(seq 300); do
        kill -0 "$SERVER_PID" 2>/dev/null || fail "$WHAT: the server exited"
        if etcdctl "${TLS[@]}" --endpoints="$endpoints" endpoint health >/dev/null 2>&1; then
            expect "$WHAT: put" OK "$(etcdctl "${TLS[@]}" --endpoints="$1" put key "$WHAT")"
            expect "$WHAT: get" "$WHAT" "$(etcdctl "${TLS[@]}" --endpoints="${*: -1}" get key --print-value-only)"
            return
        fi
        sleep 0.1
    done
    fail "$WHAT: not healthy after 30 seconds"
}

# begin WHAT COMMAND...: starts a command in an empty directory, with a clean environment.
begin() {
    WHAT=$1
    shift
    rm -rf "$WORK/run"
    mkdir "$WORK/run"
    (cd "$WORK/run" && exec env -i PATH="$WORK/bin:/usr/bin:/bin" HOSTNAME=host "$@") >"$SERVER_LOG" 2>&1 &
    SERVER_PID=$!
}

end() {
    stop_server
    echo "$WHAT: ok"
}

# The settings of etcd's sample file, including those that etcd has since removed.
sample_file() {
    cat >"$WORK/etcd.conf.yml" <<'YAML'
# A single member.
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100   # milliseconds
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "1"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
YAML
    begin "etcd's sample file" etcd --config-file "$WORK/etcd.conf.yml"
    ready http://127.0.0.1:2379
    end
    begin "the same, named by a variable" ETCD_CONFIG_FILE="$WORK/etcd.conf.yml" etcd
    ready http://127.0.0.1:2379
    end
}

# certificate NAME SUBJECT: creates a certificate for 127.0.0.1, signed by the test CA.
certificate() {
    openssl req -newkey rsa:2048 -nodes -keyout "$WORK/tls/$1.key" -subj "/CN=$2" -out "$WORK/tls/$1.csr" 2>/dev/null
    openssl x509 -req -in "$WORK/tls/$1.csr" -CA "$WORK/tls/ca.crt" -CAkey "$WORK/tls/ca.key" -days 2 \
        -extfile <(printf 'subjectAltName=IP:127.0.0.1,DNS:localhost\nextendedKeyUsage=serverAuth,clientAuth\n') \
        -out "$WORK/tls/$1.crt" 2>/dev/null
}

certificates() {
    openssl req -x509 -newkey rsa:2048 -nodes -keyout "$WORK/tls/ca.key" -subj /CN=authority -days 2 \
        -out "$WORK/tls/ca.crt" 2>/dev/null
    certificate server etcd-server
    certificate client etcd-client
}

# Kubernetes distributions sort settings by name, write durations in nanoseconds, and serve HTTP on a separate port.
kubernetes_file() {
    cat >"$WORK/config" <<YAML
advertise-client-urls: https://127.0.0.1:2379
client-transport-security:
  cert-file: $WORK/tls/server.crt
  client-cert-auth: true
  key-file: $WORK/tls/server.key
  trusted-ca-file: $WORK/tls/ca.crt
data-dir: $WORK/run/etcd
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
feature-gates: InitialCorruptCheck=true
heartbeat-interval: 500
initial-advertise-peer-urls: https://127.0.0.1:2380
initial-cluster: node-1a2b3c4d=https://127.0.0.1:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380
log-outputs:
- stderr
logger: zap
name: node-1a2b3c4d
peer-transport-security:
  cert-file: $WORK/tls/server.crt
  client-cert-auth: true
  key-file: $WORK/tls/server.key
  trusted-ca-file: $WORK/tls/ca.crt
snapshot-count: 10000
watch-progress-notify-interval: 5000000000
YAML
    TLS=(--cacert "$WORK/tls/ca.crt" --cert "$WORK/tls/client.crt" --key "$WORK/tls/client.key")
    begin "a Kubernetes distribution's file" etcd --config-file="$WORK/config"
    ready https://127.0.0.1:2379
    expect "health for its supervisor" '{"health":"true","reason":""}' "$(curl --silent http://127.0.0.1:2381/health)"
    expect "health on the port for HTTP" '{"health":"true","reason":""}' \
        "$(curl --silent "${TLS[@]}" https://127.0.0.1:2382/health)"
    end
}

# The flags of the manifest that kubeadm writes.
kubernetes_flags() {
    begin "kubeadm's command" etcd --advertise-client-urls=https://127.0.0.1:2379 --cert-file="$WORK/tls/server.crt" \
        --client-cert-auth=true --data-dir="$WORK/run/etcd" --feature-gates=InitialCorruptCheck=true \
        --initial-advertise-peer-urls=https://127.0.0.1:2380 --initial-cluster=control-plane=https://127.0.0.1:2380 \
        --key-file="$WORK/tls/server.key" --listen-client-urls=https://127.0.0.1:2379 \
        --listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://127.0.0.1:2380 --name=control-plane \
        --peer-cert-file="$WORK/tls/server.crt" --peer-client-cert-auth=true --peer-key-file="$WORK/tls/server.key" \
        --peer-trusted-ca-file="$WORK/tls/ca.crt" --snapshot-count=10000 --trusted-ca-file="$WORK/tls/ca.crt" \
        --watch-progress-notify-interval=5s
    ready https://127.0.0.1:2379
    for page in health?serializable=true health?exclude=NOSPACE livez readyz; do
        curl --silent --fail "http://127.0.0.1:2381/$page" >/dev/null || fail "$WHAT: the probe $page fails"
    done
    end
    TLS=()
}

# Starts a unit file as systemd does: with its variables, as its user, and with a socket for the readiness
# notification.
unit() {
    WHAT="the unit file of $1"
    python3 - "$2" >"$SERVER_LOG" 2>&1 <<'PYTHON' &
import os, re, shlex, socket, subprocess, sys
settings, variables = {}, {"PATH": "/usr/bin:/bin"}
specifiers = {"%H": "host", "%m": "4711", "%p": "etcd", "%i": ""}
for line in open(sys.argv[1]):
    name, separator, value = line.strip().partition("=")
    if not separator or name.startswith("#"):
        continue
    value = re.sub("%[Hmpi]", lambda found: specifiers[found[0]], value)
    if name == "Environment":
        variables.update(word.split("=", 1) for word in shlex.split(value))
    elif name == "EnvironmentFile":
        if os.path.exists(value.lstrip("-")):
            variables.update(word.split("=", 1) for word in shlex.split(open(value.lstrip("-")).read(), comments=True))
    else:
        settings[name] = value
words = []
for word in shlex.split(settings["ExecStart"]):
    # $NAME is split into words, ${NAME} is not.
    split = re.fullmatch(r"\$(\w+)", word)
    if split:
        words += variables.get(split[1], "").split()
    else:
        words += [re.sub(r"\$\{(\w+)\}", lambda v: variables.get(v[1], ""), word)]
notified = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
notified.bind("\0etcd-unit-test")
notified.settimeout(30)
variables["NOTIFY_SOCKET"] = "@etcd-unit-test"
service = subprocess.Popen(words, env=variables, user=settings.get("User"), cwd="/")
import signal
signal.signal(signal.SIGTERM, lambda *_: service.terminate())
assert notified.recv(100).startswith(b"READY=1")
print("READY=1 was sent", flush=True)
service.wait()
PYTHON
    SERVER_PID=$!
    ready http://127.0.0.1:2379
    grep -q '^READY=1 was sent' "$SERVER_LOG" || fail "$WHAT: no readiness notification"
    end
    find /var/lib/etcd -mindepth 1 -delete
}

unit_files() {
    unit "Debian's package" /lib/systemd/system/etcd.service
    cat >"$WORK/etcd.service" <<'UNIT'
[Unit]
Description=etcd
After=network-online.target

[Service]
User=etcd
Type=notify
Environment=ETCD_DATA_DIR=/var/lib/etcd
Environment=ETCD_NAME=%m
EnvironmentFile=-/etc/etcd/etcd.conf
ExecStart=/usr/bin/etcd
Restart=always
LimitNOFILE=40000
UNIT
    unit "etcd's repository" "$WORK/etcd.service"
    # Guides put all settings on one line.
    cat >"$WORK/etcd.service" <<'UNIT'
[Service]
Type=notify
Environment="NAME=node1" ETCD_UNSUPPORTED_ARCH=arm64
UNIT
    echo 'ExecStart=/usr/bin/etcd --name ${NAME} --data-dir /var/lib/etcd/node1 --initial-advertise-peer-urls' \
        'http://127.0.0.1:2380 --listen-peer-urls http://127.0.0.1:2380 --listen-client-urls http://0.0.0.0:2379' \
        '--advertise-client-urls http://127.0.0.1:2379 --initial-cluster-token etcd-cluster-1 --initial-cluster' \
        'node1=http://127.0.0.1:2380 --initial-cluster-state new --heartbeat-interval 1000 --election-timeout 5000' \
        >>"$WORK/etcd.service"
    unit "a guide" "$WORK/etcd.service"
}

# A typical container setup, which listens on all interfaces.
start_script() {
    cat >"$WORK/start.sh" <<'SCRIPT'
NODE1=127.0.0.1
DATA_DIR=$PWD/etcd-data
exec etcd \
  --data-dir=${DATA_DIR} --name node1 \
  --initial-advertise-peer-urls http://${NODE1}:2380 --listen-peer-urls http://0.0.0.0:2380 \
  --advertise-client-urls http://${NODE1}:2379 --listen-client-urls http://0.0.0.0:2379 \
  --initial-cluster node1=http://${NODE1}:2380 --initial-cluster-state new --initial-cluster-token tkn \
  --log-level info --logger zap --log-outputs stderr --auto-compaction-retention 1
SCRIPT
    begin "a start script" sh "$WORK/start.sh"
    ready http://127.0.0.1:2379
    end
    begin "variables of a container" ETCD_NAME=s1 ETCD_DATA_DIR=data ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379 \
        ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 ETCD_ENABLE_V2=true ALLOW_NONE_AUTHENTICATION=yes etcd
    ready http://127.0.0.1:2379
    end
}

# Three members, each started from one shell line, as goreman does.
procfile() {
    local name number
    local cluster="infra1=http://127.0.0.1:12380,infra2=http://127.0.0.1:22380,infra3=http://127.0.0.1:32380"
    local clients=(2379 22379 32379)
    for number in 1 2 3; do
        echo "etcd$number: etcd --name infra$number --listen-client-urls http://127.0.0.1:${clients[number - 1]}" \
            "--advertise-client-urls http://127.0.0.1:${clients[number - 1]}" \
            "--listen-peer-urls http://127.0.0.1:${number}2380" \
            "--initial-advertise-peer-urls http://127.0.0.1:${number}2380 --initial-cluster-token etcd-cluster-1" \
            "--initial-cluster '$cluster' --initial-cluster-state new --enable-pprof --logger=zap --log-outputs=stderr"
    done >"$WORK/Procfile"
    cat >"$WORK/goreman" <<'SCRIPT'
trap 'kill $(jobs -p); wait' TERM
while IFS= read -r line; do eval "exec ${line#*: }" & done <"$1"
wait
SCRIPT
    begin "a Procfile" bash "$WORK/goreman" "$WORK/Procfile"
    ready http://127.0.0.1:{2379,22379,32379}
    end
}

command -v openssl >/dev/null || fail "openssl is missing: install it first"
certificates
sample_file
kubernetes_file
kubernetes_flags
start_script
procfile
if [ -n "${IN_NAMESPACE:-}" ]; then
    unit_files
else
    echo "not root: skipping the unit files, which use system paths"
fi
