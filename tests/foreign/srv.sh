#!/usr/bin/env bash
# Three members discover each other through DNS SRV records. Clients and a gateway discover them the same way, with and
# without TLS. The script runs its own name server in private namespaces, so it needs root.
#
#   srv.sh [ETCDCTL]...    default: etcd's and Trilith's

if [ -z "${IN_NAMESPACE:-}" ]; then
    if [ "$(id -u)" != 0 ]; then
        echo "not root: skipping the DNS SRV suite"
        exit 0
    fi
    IN_NAMESPACE=1 exec unshare --mount --net --propagation private "${BASH:-bash}" "$0" "$@"
fi
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

PIDS=()
stop_members() {
    [ ${#PIDS[@]} -eq 0 ] || kill "${PIDS[@]}" 2>/dev/null || true
    for pid in "${PIDS[@]}"; do wait "$pid" 2>/dev/null || true; done
    PIDS=()
}
trap 'stop_members; cleanup' EXIT

ip link set lo up
echo "nameserver 127.0.0.1" >"$WORK/resolv.conf"
mount --bind "$WORK/resolv.conf" /etc/resolv.conf

# Answers for example.com: SRV records that $WORK/zone lists as "name port target", and 127.0.0.1 for every host.
cat >"$WORK/names.py" <<'PY'
import socket, struct, sys

def labels(name):
    return b"".join(bytes([len(part)]) + part.encode() for part in name.split(".")) + b"\0"

server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
while True:
    query, sender = server.recvfrom(4096)
    at, parts = 12, []
    while query[at]:
        parts.append(query[at + 1:at + 1 + query[at]].decode().lower())
        at += 1 + query[at]
    name, (kind,) = ".".join(parts), struct.unpack(">H", query[at + 1:at + 3])
    zone = [line.split() for line in open(sys.argv[1])]
    hosts = {target for _, _, target in zone}
    answers = []
    if kind == 33:
        answers = [struct.pack(">HHH", 0, 0, int(port)) + labels(target)
                   for owner, port, target in zone if owner == name]
    elif kind == 1 and name in hosts:
        answers = [bytes([127, 0, 0, 1])]
    known = answers or name in hosts or any(owner == name for owner, _, _ in zone)
    reply = query[:2] + struct.pack(">HHHHH", 0x8580 if known else 0x8583, 1, len(answers), 0, 0) + query[12:at + 5]
    for data in answers:
        reply += struct.pack(">HHHIH", 0xC00C, kind, 1, 60, len(data)) + data
    server.sendto(reply, sender)
PY
touch "$WORK/zone"
python3 "$WORK/names.py" "$WORK/zone" &
DNS_PID=$!
trap 'stop_members; kill $DNS_PID; cleanup' EXIT

certificates() {
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj "/CN=authority" -keyout "$WORK/ca.key" -out "$WORK/ca.pem"
    openssl req -newkey rsa:2048 -nodes -subj "/CN=member" -keyout "$WORK/member.key" -out "$WORK/member.csr"
    openssl x509 -req -in "$WORK/member.csr" -CA "$WORK/ca.pem" -CAkey "$WORK/ca.key" -CAcreateserial -days 2 \
        -extfile <(echo "subjectAltName=DNS:example.com,DNS:*.example.com,IP:127.0.0.1") -out "$WORK/member.pem"
}

# gateway SCHEME [ETCDCTL-FLAG]...: starts a gateway from the same records. It must survive the loss of a member.
gateway() {
    local scheme=$1 insecure=() found
    shift
    [ "$scheme" = https ] || insecure=(--insecure-discovery)
    "$SERVER" gateway start --discovery-srv=example.com "${insecure[@]}" --listen-addr=127.0.0.1:23790 \
        2>"$WORK/gateway.log" &
    PIDS+=($!)
    for _ in $(seq 100); do
        port_in_use 23790 && break
        sleep 0.1
    done
    kill "${PIDS[0]}"
    wait "${PIDS[0]}" || true
    for _ in 1 2 3 4; do
        found=$("${CTLS[0]}" --endpoints="$scheme://127.0.0.1:23790" "$@" get by --print-value-only 2>"$WORK/err") ||
            { cat "$WORK/gateway.log" "$WORK/err" >&2; fail "$scheme: a get through the gateway failed"; }
        [ "$found" = "${CTLS[-1]}" ] || fail "$scheme: through the gateway: found $found"
    done
}

# member SCHEME NUMBER [FLAG]...
member() {
    local scheme=$1 name=$2 peer=$((2380 + 10 * $2)) client=$((2379 + 10 * $2))
    env -i PATH="$PATH" "$SERVER" --name="infra$name" --data-dir="$WORK/infra$name" --discovery-srv=example.com \
        --initial-cluster-token=r5 --initial-advertise-peer-urls="$scheme://infra$name.example.com:$peer" \
        --listen-peer-urls="$scheme://127.0.0.1:$peer" --listen-client-urls="$scheme://127.0.0.1:$client" \
        --advertise-client-urls="$scheme://infra$name.example.com:$client" "${@:3}" \
        >"$WORK/infra$name.log" 2>&1 &
    PIDS+=($!)
}

# Empties the first member while the leader counts on its entries. Only the records name the peers for its repair.
refill() {
    local state found
    for state in new existing; do
        member http 1 --initial-cluster-state=$state
        found=$("${CTLS[0]}" --endpoints=127.0.0.1:2389 --dial-timeout=30s --command-timeout=30s put k v) || true
        [ "$found" = OK ] || { tail -n 5 "$WORK/infra1.log" >&2; fail "the member does not serve with state=$state"; }
        kill "${PIDS[-1]}"
        wait "${PIDS[-1]}" || true
        rm -r "$WORK/infra1"
    done
}

# session SCHEME SUFFIX: SUFFIX is -ssl for the TLS records.
session() {
    local scheme=$1 suffix=$2 name flags=() trust=() found
    rm -rf "$WORK"/infra*
    : >"$WORK/zone.new"
    if [ "$scheme" = https ]; then
        flags=(--cert-file="$WORK/member.pem" --key-file="$WORK/member.key" --peer-cert-file="$WORK/member.pem"
            --peer-key-file="$WORK/member.key" --peer-trusted-ca-file="$WORK/ca.pem")
        trust=(--insecure-discovery=false --cacert="$WORK/ca.pem")
    fi
    for name in 1 2 3; do
        echo "_etcd-server$suffix._tcp.example.com $((2380 + 10 * name)) infra$name.example.com" >>"$WORK/zone.new"
        echo "_etcd-client$suffix._tcp.example.com $((2379 + 10 * name)) infra$name.example.com" >>"$WORK/zone.new"
    done
    mv "$WORK/zone.new" "$WORK/zone"
    for name in 1 2 3; do
        member "$scheme" "$name" "${flags[@]}"
    done
    for ctl in "${CTLS[@]}"; do
        for _ in $(seq 60); do
            if found=$("$ctl" --dial-timeout=2s --command-timeout=2s --discovery-srv=example.com "${trust[@]}" \
                put by "$ctl" 2>&1); then break; fi
            sleep 0.1
        done
        [ "$found" = OK ] || { tail -n 5 "$WORK"/infra*.log >&2; fail "$scheme: $ctl: $found"; }
        found=$("$ctl" --discovery-srv=example.com "${trust[@]}" get by --print-value-only)
        [ "$found" = "$ctl" ] || fail "$scheme: $ctl: found $found"
        found=$("$ctl" --discovery-srv=example.com "${trust[@]}" member list |
            grep -c "infra[123], $scheme://infra[123]\.example\.com")
        [ "$found" = 3 ] || fail "$scheme: $ctl: $found members"
    done
    gateway "$scheme" "${trust[@]}"
    # A gRPC proxy uses the same records, of which one now names a stopped member.
    "$SERVER" grpc-proxy start --discovery-srv=example.com --insecure-discovery "${trust[@]}" \
        --listen-addr=127.0.0.1:23791 2>"$WORK/proxy.log" &
    PIDS+=($!)
    found=$("${CTLS[0]}" --endpoints=127.0.0.1:23791 --dial-timeout=30s --command-timeout=30s \
        get by --print-value-only) || cat "$WORK/proxy.log" >&2
    [ "$found" = "${CTLS[-1]}" ] || fail "$scheme: through the gRPC proxy: found $found"
    # So does a proxy for the v2 API.
    env -i PATH="$PATH" "$SERVER" --proxy=on --discovery-srv=example.com --data-dir="$WORK/infra-v2" \
        --listen-client-urls=http://127.0.0.1:23792 "${flags[@]:2}" 2>"$WORK/v2.log" &
    PIDS+=($!)
    curl --silent --fail --output /dev/null --retry 30 --retry-delay 1 --retry-connrefused \
        http://127.0.0.1:23792/v2/keys/ || { cat "$WORK/v2.log" >&2; fail "$scheme: the v2 proxy does not serve"; }
    # etcd would panic.
    if [[ $scheme = http && $("$SERVER" --version) = *Trilith* ]]; then refill; fi
    stop_members
    echo "DNS SRV, $scheme: ok"
}

CTLS=("$@")
[ $# -gt 0 ] || CTLS=("$(command -v etcdctl)" "$BUILT/etcdctl")
certificates 2>"$WORK/openssl.log" || { cat "$WORK/openssl.log" >&2; fail "no certificates"; }
session http ""
session https -ssl
