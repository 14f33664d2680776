# Shared by the scripts in this directory: starts and stops the server under test, and provides assertions.
#
#   SERVER    the etcd binary under test; default: Trilith's debug build
#   PROXY     an etcd binary; if set, start_server puts its gRPC proxy between the clients and the server
#   WORK      a temporary directory, removed on exit
#   CTL       the etcdctl to use; it connects to PORT with SCHEME, or to ENDPOINT

set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
BUILT=$TARGET/${TRILITH_PROFILE:-debug}
SERVER=${SERVER:-$BUILT/etcd}
WORK=$(mktemp -d)
SERVER_PID=
SERVER_LOG=$WORK/server.log
PROXY=${PROXY:-}
PROXY_PID=
PROXY_LOG=$WORK/proxy.log
# ETCD37 has the real etcd, etcdctl and etcdutl. Debian's 3.4 binaries are in /usr/bin.
export PATH=${ETCD37:?is not set: run tests/etcd37/build DIR and export the absolute DIR, or run tests/real}:$PATH

cleanup() {
    stop_server
    rm -rf "$WORK"
}
trap cleanup EXIT

fail() {
    echo "FAILED: $*" >&2
    [ -z "$SERVER_PID" ] || { echo "--- end of the server's log" >&2; tail -n 20 "$SERVER_LOG" >&2; }
    [ -z "$PROXY_PID" ] || { echo "--- end of the proxy's log" >&2; tail -n 20 "$PROXY_LOG" >&2; }
    exit 1
}

# Succeeds if the loopback port is in use.
port_in_use() {
    (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null
}

# Prints an unused port. It never repeats one, because the caller may not have bound it yet.
free_port() {
    local port
    for _ in $(seq 100); do
        port=$((20000 + RANDOM % 12000))
        if ! port_in_use "$port" && ! grep -qsx "$port" "$WORK/.ports"; then
            echo "$port" | tee -a "$WORK/.ports"
            return
        fi
    done
    fail "no free port in 100 tries"
}

# With SCHEME=https, checks the log instead: only the calling script knows which clients the server accepts.
healthy() {
    if [ "${SCHEME:-http}" = https ]; then
        grep -q 'ready to serve client requests' "$SERVER_LOG"
    else
        etcdctl --endpoints="127.0.0.1:$1" endpoint health >/dev/null 2>&1
    fi
}

# Starts the server on a port with an empty data directory and waits until it is healthy. Further arguments are flags.
start_member() {
    local port=$1 peer flags=()
    shift
    [ -x "$SERVER" ] || fail "$SERVER is missing: build it first"
    if port_in_use "$port"; then
        fail "port $port is in use, and this suite needs it: stop the process that listens on it"
    fi
    # On the default port, the server starts without address flags, as it does for most users.
    if [ "$port" != 2379 ]; then
        peer=$(free_port)
        flags=(--listen-client-urls="${SCHEME:-http}://127.0.0.1:$port"
            --advertise-client-urls="${SCHEME:-http}://127.0.0.1:$port"
            --listen-peer-urls="http://127.0.0.1:$peer" --initial-advertise-peer-urls="http://127.0.0.1:$peer"
            --initial-cluster="default=http://127.0.0.1:$peer")
    fi
    rm -rf "$WORK/data"
    # A clean environment: etcd exits if a setting is given both as a variable and as a flag.
    env -i PATH="$PATH" "$SERVER" --data-dir="$WORK/data" "${flags[@]}" "$@" >"$SERVER_LOG" 2>&1 &
    SERVER_PID=$!
    for _ in $(seq 300); do
        kill -0 "$SERVER_PID" 2>/dev/null || fail "the server exited during startup"
        if port_in_use "$port" && healthy "$port"; then
            return
        fi
        sleep 0.1
    done
    fail "the server is not healthy after 30 seconds"
}

# start_proxy PORT FLAGS...: starts the gRPC proxy of PROXY and waits until it serves.
start_proxy() {
    : >"$PROXY_LOG"
    env -i "$PROXY" grpc-proxy start --listen-addr="127.0.0.1:$1" --data-dir="$WORK/data" "${@:2}" \
        >>"$PROXY_LOG" 2>&1 &
    PROXY_PID=$!
    for _ in $(seq 300); do
        kill -0 "$PROXY_PID" 2>/dev/null || fail "the proxy exited during startup"
        if grep -q 'started gRPC proxy' "$PROXY_LOG"; then return; fi
        sleep 0.1
    done
    fail "the proxy does not serve after 30 seconds"
}

# start_server PORT FLAGS...: starts what clients reach on PORT: a member, or a proxy in front of one. The proxy
# takes the TLS flags.
start_server() {
    [ -n "$PROXY" ] || { start_member "$@"; return; }
    local behind flag member=() proxy=()
    for flag in "${@:2}"; do
        case $flag in
        --auto-tls | --cert-file=* | --key-file=* | --trusted-ca-file=*) proxy+=("$flag") ;;
        --client-cert-auth) ;; # A proxy with a trusted CA always requires certificates.
        *) member+=("$flag") ;;
        esac
    done
    behind=$(free_port)
    SCHEME=http start_member "$behind" "${member[@]}"
    # Without an advertised URL, the proxy passes the cluster's member list on.
    start_proxy "$1" --endpoints="127.0.0.1:$behind" --advertise-client-url= "${proxy[@]}"
}

# directly_and_through_proxy COMMAND: runs it against a new server on port 2379, then again through Trilith's proxy,
# so that a suite is built only once. With PROXY, or with the real etcd as SERVER, it runs once.
directly_and_through_proxy() {
    local proxies=("$PROXY")
    [ -n "$PROXY" ] || [ "$SERVER" -ef "$ETCD37/etcd" ] || proxies+=("$SERVER")
    for PROXY in "${proxies[@]}"; do
        [ -z "$PROXY" ] || echo "--- through the proxy"
        start_server 2379
        "$@"
        stop_server
    done
}

stop_proxy() {
    [ -n "$PROXY_PID" ] || return 0
    kill "$PROXY_PID" 2>/dev/null || true
    wait "$PROXY_PID" 2>/dev/null || true
    PROXY_PID=
}

stop_server() {
    stop_proxy
    [ -n "$SERVER_PID" ] || return 0
    kill "$SERVER_PID" 2>/dev/null || true
    wait "$SERVER_PID" 2>/dev/null || true
    SERVER_PID=
}

CHECKS=0

# expect WHAT EXPECTED ACTUAL
expect() {
    CHECKS=$((CHECKS + 1))
    [ "$3" = "$2" ] || fail "$1:"$'\n'"--- expected"$'\n'"$2"$'\n'"--- found"$'\n'"$3"
}

# TLS flags for every etcdctl call.
SECURE=()

ctl() {
    "$CTL" --endpoints="${ENDPOINT:-$SCHEME://127.0.0.1:$PORT}" "${SECURE[@]}" "$@"
}

# refused WHAT TEXT ARGUMENTS...: expects exit code 1, "Error: TEXT" on standard error and no standard output.
refused() {
    local what=$1 text=$2 code=0
    shift 2
    ctl "$@" >"$WORK/out" 2>"$WORK/err" || code=$?
    expect "$what, exit code" 1 "$code"
    expect "$what, standard output" "" "$(cat "$WORK/out")"
    # etcdctl 3.4 logs a line of JSON before it.
    expect "$what, error" "Error: $text" "$(grep -v '^{' "$WORK/err" | tail -n 1)"
}

lines() {
    printf '%s\n' "$@"
}
