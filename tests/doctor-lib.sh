# shellcheck shell=bash
# Shared by tests/doctor and tests/doctor-fixes: starts members on loopback addresses, and checks the findings.

# shellcheck source=tests/foreign/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/foreign/lib.sh"

CTL=$BUILT/etcdctl
SCHEME=http
PEER_SCHEME=http
PORT=$(free_port)
PEER_PORT=$((PORT + 1))
PIDS=()
export ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s
cd "$WORK"

stop_all() {
    kill -9 "${PIDS[@]}" || true
    wait
    PIDS=()
    rm -rf m?
} 2>/dev/null
trap 'stop_all; cleanup' EXIT

# founders SIZE: prints the value of --initial-cluster.
founders() {
    seq "$1" | sed "s|.*|m&=$PEER_SCHEME://127.0.0.&:$PEER_PORT|" | paste -sd,
}

# member N SIZE FLAGS...: starts member N of a cluster.
member() {
    local client=$SCHEME://127.0.0.$1:$PORT peer=$PEER_SCHEME://127.0.0.$1:$PEER_PORT
    env -i "$SERVER" --name="m$1" --data-dir="m$1" --initial-cluster="$(founders "$2")" --bcrypt-cost=4 \
        --listen-client-urls="$client" --advertise-client-urls="$client" \
        --listen-peer-urls="$peer" --initial-advertise-peer-urls="$peer" "${@:3}" >>"m$1.log" 2>&1 &
    PIDS[$1]=$!
}

# crash N...
crash() {
    local n
    for n; do
        kill -9 "${PIDS[n]}" || true
        wait "${PIDS[n]}" || true
        unset "PIDS[n]"
    done 2>/dev/null
}

# at N ARGUMENTS...: runs etcdctl with member N as its endpoint.
at() {
    ENDPOINT=$SCHEME://127.0.0.$1:$PORT ctl "${@:2}"
}

eventually() {
    local deadline=$((SECONDS + 90))
    until "$@" >attempt 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "$*: $(cat attempt diagnosis)"
        sleep 0.2
    done
    CHECKS=$((CHECKS + 1))
}

# finds CHECKS FLAGS...: expects exactly these findings, and their exit code. A busy or full machine adds true ones.
finds() {
    local code=0
    ctl doctor -w json "${@:2}" >diagnosis || code=$?
    jq -en --arg checks "$1" --argjson code $code 'input.findings
        | (map(.check) - ["slow-disk", "slow-link", "elections", "disk-space"] | join(" ")) == $checks
        and {none: 0, warning: 7, critical: 8}[.[0].severity // "none"] == $code' diagnosis
}

# diagnosis_has CHECKS PATTERN: expects these findings, with a match of the regular expression.
diagnosis_has() {
    finds "$1" && jq -c .findings diagnosis | grep -q -- "$2"
}

says() {
    grep -qF -- "$1" diagnosis || fail "the diagnosis lacks '$1': $(cat diagnosis)"
}

never_says() {
    ! grep -qF -- "$1" diagnosis || fail "the diagnosis has '$1': $(cat diagnosis)"
}

gateway() {
    curl --silent "http://127.0.0.1:$PORT/v3/$1" -d "${@:2}"
}

# rewrite KEY TIMES BYTES
rewrite() {
    for _ in $(seq "$2"); do head -c "$3" /dev/urandom | ctl put "$1" || true; done >/dev/null 2>&1
}

# certificate DAYS CERTIFICATE KEY: makes one that is its own authority.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days "$1" -subj /CN=member \
        -addext subjectAltName=IP:127.0.0.1,IP:127.0.0.2,IP:127.0.0.3 -out "$2" -keyout "$3" 2>/dev/null
}

enable_authentication() {
    ctl user add root:root && ctl user grant-role root root && ctl user add app:app && ctl auth enable
} >/dev/null 2>&1
