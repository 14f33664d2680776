#!/usr/bin/env bash
# Runs the etcdctl session of etcd's user guides and checks every output: puts, gets by prefix and at old revisions,
# watches, transactions, lease expiry, compaction, locks and elections. Parts of it then run again over TLS, with a
# self-signed certificate and with client certificates, and over a unix socket.
#
#   etcdctl.sh [ETCDCTL]...    default: etcd's and Trilith's

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# watched LINES ARGUMENTS...: the first lines of a watch.
watched() {
    local lines=$1 line out= fd pid
    shift
    exec {fd}< <(exec "$CTL" --endpoints="${ENDPOINT:-$SCHEME://127.0.0.1:$PORT}" "${SECURE[@]}" watch "$@" 2>&1)
    pid=$!
    for _ in $(seq "$lines"); do
        IFS= read -r -t 20 line <&"$fd" || { out+="(no more output)"$'\n'; break; }
        out+=$line$'\n'
    done
    kill "$pid" 2>/dev/null || true
    exec {fd}<&-
    printf '%s' "$out"
}

keys_and_revisions() {
    expect "put" OK "$(ctl put foo bar)"
    ctl put foo1 bar1 >/dev/null
    ctl put foo bar_new >/dev/null
    ctl put foo1 bar1_new >/dev/null
    expect "get" "$(lines foo bar_new)" "$(ctl get foo)"
    expect "get, value only" bar_new "$(ctl get --print-value-only foo)"
    expect "get by prefix" "$(lines foo bar_new foo1 bar1_new)" "$(ctl get --prefix foo)"
    expect "get of a half open interval" "$(lines foo bar_new)" "$(ctl get foo foo1)"
    expect "get by prefix, limited" "$(lines foo bar_new)" "$(ctl get --prefix --limit=1 foo)"
    expect "get by prefix, descending" "$(lines foo1 bar1_new foo bar_new)" \
        "$(ctl get --prefix --sort-by=KEY --order=DESCEND foo)"
    expect "get keys only" "$(lines foo "" foo1)" "$(ctl get --prefix --keys-only foo | sed '$d')"
    expect "get in hex" "$(lines '\x66\x6f\x6f' '\x62\x61\x72\x5f\x6e\x65\x77')" "$(ctl get foo --hex)"
    expect "get from a key" "$(lines foo1 bar1_new)" "$(ctl get --from-key foo1)"
    expect "revision 4" "$(lines foo bar_new foo1 bar1)" "$(ctl get --prefix --rev=4 foo)"
    expect "revision 3" "$(lines foo bar foo1 bar1)" "$(ctl get --prefix --rev=3 foo)"
    expect "revision 2" "$(lines foo bar)" "$(ctl get --prefix --rev=2 foo)"
    expect "revision 1" "" "$(ctl get --prefix --rev=1 foo)"
    refused "a future revision" "etcdserver: mvcc: required revision is a future revision" get --rev=99 foo
    refused "an empty key" "etcdserver: key is not provided" put "" value
}

watches() {
    expect "watch from revision 2" "$(lines PUT foo bar PUT foo bar_new)" "$(watched 6 --rev=2 foo)"
    expect "watch of a prefix from revision 3" "$(lines PUT foo1 bar1 PUT foo bar_new PUT foo1 bar1_new)" \
        "$(watched 9 --rev=3 --prefix foo)"
    expect "watch with the previous value" "$(lines PUT foo bar foo bar_new)" "$(watched 5 --rev=4 --prev-kv foo)"
}

transactions() {
    local yes no
    yes=$(ctl txn <<<$'value("foo") = "bar_new"\nversion("foo") > "1"\n\nput result yes\nget foo\n\nput result no\n\n')
    expect "a transaction that succeeds" "$(lines SUCCESS "" OK "" foo bar_new)" "$yes"
    expect "its effect" yes "$(ctl get --print-value-only result)"
    no=$(ctl txn <<<$'create("nothing") > "0"\n\nput result again\n\ndel result\n\n')
    expect "a transaction that fails" "$(lines FAILURE "" 1)" "$no"
    expect "its effect" "" "$(ctl get result)"
}

deletions() {
    ctl put zoo 1 >/dev/null
    ctl put zoo1 2 >/dev/null
    ctl put zoo2 3 >/dev/null
    expect "del" 1 "$(ctl del zoo)"
    expect "del of nothing" 0 "$(ctl del zoo)"
    expect "del with the previous value" "$(lines 1 zoo1 2)" "$(ctl del --prev-kv zoo1)"
    expect "del by prefix" 1 "$(ctl del --prefix zoo)"
}

leases() {
    local granted id revision
    granted=$(ctl lease grant 5)
    [[ $granted =~ ^lease\ ([0-9a-f]{16})\ granted\ with\ TTL\(5s\)$ ]] || fail "lease grant: $granted"
    id=${BASH_REMATCH[1]}
    expect "lease list" "$(lines "found 1 leases" "$id")" "$(ctl lease list)"
    ctl put leased1 x --lease="$id" >/dev/null
    ctl put leased2 y --lease="$id" >/dev/null
    expect "keys of a lease" "granted with TTL(5s)" \
        "$(ctl lease timetolive --keys "$id" | grep -o 'granted with TTL(5s)')"
    expect "lease expiry" "$(lines DELETE leased1 "" DELETE leased2 "")" \
        "$(revision=$(ctl get leased1 -w json | sed 's/.*"revision":\([0-9]*\).*/\1/') &&
            watched 6 --prefix --rev=$((revision + 1)) leased)"
    expect "its keys are gone" "" "$(ctl get --prefix leased)"
    expect "it is gone" "lease $id already expired" "$(ctl lease timetolive "$id")"
    refused "a put with it" "etcdserver: requested lease not found" put leased1 z --lease="$id"
    id=$(ctl lease grant 1000 | sed 's/lease \([0-9a-f]*\) .*/\1/')
    ctl put leased3 x --lease="$id" >/dev/null
    expect "lease keep-alive" "lease $id keepalived with TTL(1000)" "$(ctl lease keep-alive --once "$id")"
    expect "lease revoke" "lease $id revoked" "$(ctl lease revoke "$id")"
    expect "its key is gone" "" "$(ctl get leased3)"
}

compaction() {
    expect "compaction" "compacted revision 5" "$(ctl compaction 5)"
    refused "a compacted revision" "etcdserver: mvcc: required revision has been compacted" get --rev=4 foo
    refused "a repeated compaction" "etcdserver: mvcc: required revision has been compacted" compaction 5
    expect "the revision of the compaction" "$(lines foo bar_new)" "$(ctl get --rev=5 foo)"
    expect "the newest" "$(lines foo bar_new)" "$(ctl get foo)"
}

versions() {
    [[ $(ctl version) =~ ^etcdctl\ version:\ 3\.[0-9.]+$'\n'API\ version:\ 3\.[0-9]+$ ]] ||
        fail "version: $(ctl version)"
    CHECKS=$((CHECKS + 1))
}

missing_key() {
    local revision
    revision=$(ctl get foo -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
    expect "a missing key has a header" "{\"header\":{\"revision\":$revision}}" \
        "$(ctl get mykey -w=json | sed 's/"cluster_id":[0-9]*,"member_id":[0-9]*,//; s/,"raft_term":[0-9]*//')"
}

# in_background ARGUMENTS...: starts etcdctl. Sets FROM to a descriptor for its output, and PID to its process id.
in_background() {
    exec {FROM}< <(exec "$CTL" --endpoints="$SCHEME://127.0.0.1:$PORT" "${SECURE[@]}" "$@" 2>&1)
    PID=$!
}

# The next line of a descriptor.
next_line() {
    local line
    IFS= read -r -t 20 line <&"$1" || line="(no more output)"
    printf '%s' "$line"
}

service_registration() {
    local id keeper revision
    id=$(ctl lease grant 2 | sed 's/lease \([0-9a-f]*\) .*/\1/')
    ctl put my-service/1.2.3.4 '{"Addr":"1.2.3.4"}' --lease="$id" >/dev/null
    in_background lease keep-alive "$id"
    keeper=$FROM
    for _ in 1 2 3 4 5; do
        expect "the lease is kept alive" "lease $id keepalived with TTL(2)" "$(next_line "$keeper")"
    done
    expect "the service is registered" '{"Addr":"1.2.3.4"}' "$(ctl get --print-value-only my-service/1.2.3.4)"
    kill -KILL "$PID"
    exec {keeper}<&-
    revision=$(ctl get my-service/1.2.3.4 -w json | sed 's/.*"revision":\([0-9]*\).*/\1/')
    expect "the key expires without keep-alives" "$(lines DELETE my-service/1.2.3.4)" \
        "$(watched 2 --rev=$((revision + 1)) my-service/1.2.3.4)"
}

locks() {
    local out holder key next pid code=0
    # shellcheck disable=SC2016 # the child shell expands the variables
    out=$(ctl lock mutex -- sh -c 'echo "$ETCD_LOCK_KEY $ETCD_LOCK_REV"')
    [[ $out =~ ^mutex/[0-9a-f]+\ [0-9]+$ ]] || fail "unexpected lock variables: $out"
    expect "the lock is released after the command" "" "$(ctl get --prefix mutex/)"
    ctl lock mutex false >/dev/null 2>&1 || code=$?
    expect "a command that fails" 1 "$code"
    in_background lock mutex
    holder=$FROM pid=$PID
    key=$(next_line "$holder")
    expect "the lock key exists" "$key" "$(ctl get "$key" --keys-only | head -n 1)"
    in_background lock mutex echo "mine now"
    next=$FROM
    until [ "$(ctl get --prefix mutex/ --keys-only | grep -c mutex/)" = 2 ]; do :; done
    kill -INT "$pid"
    expect "the waiter gets the lock" "mine now" "$(next_line "$next")"
    exec {holder}<&- {next}<&-
}

elections() {
    local first second observer observer_pid pid
    in_background elect -l election
    observer=$FROM observer_pid=$PID
    in_background elect election "the first"
    first=$FROM pid=$PID
    next_line "$first" >/dev/null
    expect "the first leads" "the first" "$(next_line "$first")"
    in_background elect election "the second"
    second=$FROM
    until [ "$(ctl get --prefix election/ --keys-only | grep -c election/)" = 2 ]; do :; done
    next_line "$observer" >/dev/null
    expect "the observer sees the first leader" "the first" "$(next_line "$observer")"
    kill -INT "$pid"
    next_line "$second" >/dev/null
    expect "then the second" "the second" "$(next_line "$second")"
    next_line "$observer" >/dev/null
    expect "the observer sees the second leader" "the second" "$(next_line "$observer")"
    kill -INT "$PID"
    # etcd's etcdctl keeps observing after any other signal.
    kill -KILL "$observer_pid"
    exec {first}<&- {second}<&- {observer}<&-
}

# When etcdctl 3.4 dials a single endpoint, it uses the endpoint as the server name, scheme included.
endpoints() {
    local given
    for given in "127.0.0.1:$PORT" "http://127.0.0.1:$PORT" "http://localhost:$PORT"; do
        expect "status of $given" "$given" "$("$CTL" --endpoints="$given" endpoint status | cut -d, -f1)"
        expect "a hash of $given" "$given" "$("$CTL" --endpoints="$given" endpoint hashkv | cut -d, -f1)"
        expect "a get at $given" "$(lines foo bar_new)" "$("$CTL" --endpoints="$given" get foo)"
    done
}

# certify NAME EXTENSIONS: creates a certificate signed by the test CA.
certify() {
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
        -keyout "$WORK/$1.key" -out "$WORK/$1.csr" 2>/dev/null
    openssl x509 -req -in "$WORK/$1.csr" -CA "$WORK/ca.crt" -CAkey "$WORK/ca.key" -CAcreateserial -days 2 \
        -extfile <(printf '%s' "$2") -out "$WORK/$1.crt" 2>/dev/null
}

# Checks that a request fails. A handshake proves nothing: with TLS 1.3, a client learns of a rejection only
# afterwards.
tls_rejected() {
    local what=$1
    shift
    if "$CTL" --endpoints="https://127.0.0.1:$PORT" --command-timeout=2s --dial-timeout=2s "$@" \
        get foo >"$WORK/out" 2>&1; then
        fail "$what: $(cat "$WORK/out")"
    fi
    CHECKS=$((CHECKS + 1))
}

secure_sessions() {
    SCHEME=https
    start_server "$PORT" --auto-tls
    SECURE=(--cacert "$WORK"/data/fixtures/*/cert.pem)
    # The self-signed certificate of etcd's proxy names no host.
    ! [ "$PROXY" -ef "$ETCD37/etcd" ] || SECURE=(--insecure-skip-tls-verify)
    tls_rejected "a client that trusts no CA"
    keys_and_revisions
    watches
    SECURE=(--insecure-transport=false --insecure-skip-tls-verify)
    transactions
    stop_server

    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=ca" -days 2 \
        -keyout "$WORK/ca.key" -out "$WORK/ca.crt" 2>/dev/null
    certify server "subjectAltName=IP:127.0.0.1"
    certify client ""
    SECURE=(--cacert "$WORK/ca.crt" --cert "$WORK/client.crt" --key "$WORK/client.key")
    start_server "$PORT" --client-cert-auth --trusted-ca-file="$WORK/ca.crt" --cert-file="$WORK/server.crt" \
        --key-file="$WORK/server.key"
    tls_rejected "a client without a certificate" --cacert "$WORK/ca.crt"
    keys_and_revisions
    watches
    leases
    stop_server
    SCHEME=http SECURE=()
}

unix_socket() {
    start_server "$PORT" --listen-client-urls="http://127.0.0.1:$PORT,unix://$WORK/client.sock"
    ENDPOINT=unix://$WORK/client.sock
    keys_and_revisions
    watches
    stop_server
    ENDPOINT=
}

command -v openssl >/dev/null || fail "openssl is missing: install it first"
SCHEME=http
[ $# -gt 0 ] || set -- "$(command -v etcdctl)" "$BUILT/etcdctl"
for CTL in "$@"; do
    [ -x "$CTL" ] || fail "$CTL is missing: install or build it first"
    PORT=$(free_port)
    CHECKS=0
    start_server "$PORT"
    for scenario in versions keys_and_revisions watches transactions deletions leases compaction \
        missing_key service_registration locks elections endpoints; do
        $scenario
    done
    stop_server
    secure_sessions
    # The --listen-addr of a proxy is a TCP address.
    [ -n "$PROXY" ] || unix_socket
    echo "etcdctl session with $CTL: $CHECKS checks passed"
done
