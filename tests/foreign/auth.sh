#!/usr/bin/env bash
# Runs the commands of etcd's guides for users, roles and permissions through etcdctl, and checks every output. Covers
# simple tokens, JWTs and certificate common names. Then a real etcd restores a Trilith snapshot with users, and
# Trilith starts on a real etcd's data directory with authentication enabled.
#
#   auth.sh [ETCDCTL]...    default: etcd's and Trilith's

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

root() {
    ctl --user root:secret "$@"
}

EMPTY="etcdserver: user name is empty"
DENIED="etcdserver: permission denied"

users_and_roles() {
    expect "a user with a password" "User root created" "$(ctl user add root:secret)"
    expect "a password from a flag" "User ann created" "$(ctl user add ann --new-user-password=pw)"
    expect "a password from standard input" "User bob created" "$(ctl user add bob --interactive=false <<<pw)"
    expect "a password from a prompt" \
        "$(lines "Password of cid: " "Type password of cid again for confirmation: " "User cid created")" \
        "$(ctl user add cid 2>"$WORK/err" <<<$'pw\npw')"
    expect "a user without a password" "User dan created" "$(ctl user add dan --no-password)"
    refused "a duplicate user" "etcdserver: user name already exists" user add ann:x
    expect "user list" "$(lines ann bob cid dan root)" "$(ctl user list)"
    expect "user delete" "User dan deleted" "$(ctl user delete dan)"
    refused "an unknown user" "etcdserver: user name not found" user delete dan

    expect "role add" "Role app created" "$(ctl role add app)"
    expect "a key" "Role app updated" "$(ctl role grant-permission app read one)"
    expect "a range" "Role app updated" "$(ctl role grant-permission app write a b)"
    expect "a prefix" "Role app updated" "$(ctl role grant-permission app readwrite --prefix /app/)"
    expect "from a key on" "Role app updated" "$(ctl role grant-permission app read --from-key z)"
    expect "role get" \
        "$(lines "Role app" "KV Read:" $'\t[/app/, /app0) (prefix /app/)' $'\tone' $'\t[z, <open ended>' \
        "KV Write:" $'\t[/app/, /app0) (prefix /app/)' $'\t[a, b) (prefix a)')" "$(ctl role get app)"
    expect "revoke-permission" "Permission of range [z, <open ended> is revoked from role app" \
        "$(ctl role revoke-permission app --from-key z)"
    refused "an unknown permission" "etcdserver: permission is not granted to the role" \
        role revoke-permission app --from-key z
    expect "grant-role" "Role app is granted to user ann" "$(ctl user grant-role ann app)"
    refused "an unknown role" "etcdserver: role name not found" user grant-role ann none
    expect "user get" "$(lines "User: ann" "Roles: app")" "$(ctl user get ann)"
    ctl role add other >/dev/null
    expect "role list" "$(lines app other)" "$(ctl role list)"
    expect "role delete" "Role other deleted" "$(ctl role delete other)"
    expect "user passwd" "Password updated" "$(ctl user passwd bob --interactive=false <<<new)"
}

permissions() {
    ctl put one 1 >/dev/null
    expect "auth enable, which gives root its role" "Authentication Enabled" "$(ctl auth enable)"
    refused "an anonymous caller" "$EMPTY" get one
    refused "an anonymous caller" "$EMPTY" put one 2
    expect "root" "$(lines one 1)" "$(root get one)"
    expect "root with --password" "$(lines one 1)" "$(ctl --user root --password secret get one)"
    expect "root with a prompt" "$(lines "Password: " one 1)" "$(ctl --user root get one 2>"$WORK/err" <<<secret)"
    login_fails "a wrong password" --user root:wrong get one
    login_fails "an old password" --user bob:pw get one
    expect "a key" "$(lines one 1)" "$(ctl --user ann:pw get one)"
    refused "a range beyond that key" "$DENIED" --user ann:pw get --from-key one
    refused "a put to a read-only key" "$DENIED" --user ann:pw put one 2
    expect "a prefix" OK "$(ctl --user ann:pw put /app/x 1)"
    refused "the previous value of a write-only key" "$DENIED" --user ann:pw put --prev-kv a1 1
    refused "a transaction" "$DENIED" --user ann:pw txn <<<$'\nget secret\n\n'
    refused "users" "$DENIED" --user ann:pw user list
    expect "the caller's own user" "$(lines "User: ann" "Roles: app")" "$(ctl --user ann:pw user get ann)"
    refused "root's role" "etcdserver: invalid auth management" --user root:secret user revoke-role root root
    expect "revoke-role" "Role app is revoked from user ann" "$(root user revoke-role ann app)"
    refused "without the role" "$DENIED" --user ann:pw get one
    root user grant-role ann app >/dev/null
}

# login_fails WHAT ARGUMENTS...: checks that authentication fails.
login_fails() {
    local what=$1 code=0
    shift
    ctl "$@" >"$WORK/out" 2>"$WORK/err" || code=$?
    expect "$what, exit code" 2 "$code"
    expect "$what, error" "Error: etcdserver: authentication failed, invalid user ID or password" \
        "$(grep -v '^{' "$WORK/err" | tail -n 1)"
}

disable_auth() {
    # etcdctl has this command since 3.5.
    case $("$CTL" version) in
        *" 3.4."*) ;;
        *) expect "auth status" "Authentication Status: true" "$(ctl auth status | head -n 1)" ;;
    esac
    refused "auth disable by a non-root user" "$DENIED" --user ann:pw auth disable
    expect "auth disable" "Authentication Disabled" "$(root auth disable)"
    expect "an anonymous caller" "$(lines one 1)" "$(ctl get one)"
    expect "any password will do" "$(lines one 1)" "$(ctl --user root:wrong get one)"
}

jwt_tokens() {
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$WORK/jwt.key" 2>/dev/null
    openssl pkey -in "$WORK/jwt.key" -pubout -out "$WORK/jwt.pub"
    start_server "$PORT" --auth-token="jwt,sign-method=ES256,priv-key=$WORK/jwt.key,pub-key=$WORK/jwt.pub,ttl=5m"
    users_and_roles
    permissions
    disable_auth
    stop_server
}

common_names() {
    local name
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=ca" -days 2 \
        -keyout "$WORK/ca.key" -out "$WORK/ca.crt" 2>/dev/null
    for name in server root ann; do
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$name" \
            -keyout "$WORK/$name.key" -out "$WORK/$name.csr" 2>/dev/null
        openssl x509 -req -in "$WORK/$name.csr" -CA "$WORK/ca.crt" -CAkey "$WORK/ca.key" -CAcreateserial -days 2 \
            -extfile <([ "$name" != server ] || printf 'subjectAltName=IP:127.0.0.1') \
            -out "$WORK/$name.crt" 2>/dev/null
    done
    SCHEME=https
    start_server "$PORT" --client-cert-auth --trusted-ca-file="$WORK/ca.crt" --cert-file="$WORK/server.crt" \
        --key-file="$WORK/server.key"
    SECURE=(--cacert "$WORK/ca.crt" --cert "$WORK/root.crt" --key "$WORK/root.key")
    for name in root ann; do ctl user add "$name" --no-password >/dev/null; done
    ctl role add app >/dev/null
    ctl role grant-permission app read one >/dev/null
    ctl user grant-role ann app >/dev/null
    ctl auth enable >/dev/null
    expect "root by its certificate" OK "$(ctl put one 1)"
    SECURE=(--cacert "$WORK/ca.crt" --cert "$WORK/ann.crt" --key "$WORK/ann.key")
    expect "ann by her certificate" "$(lines one 1)" "$(ctl get one)"
    refused "beyond her permissions" "$DENIED" put one 2
    stop_server
    SCHEME=http SECURE=()
}

# serve BINARY DIR PEER-PORT: starts a server on a new or existing data directory.
serve() {
    env -i PATH="$PATH" "$1" --data-dir="$2" --listen-client-urls="http://127.0.0.1:$PORT" \
        --advertise-client-urls="http://127.0.0.1:$PORT" --listen-peer-urls="http://127.0.0.1:$3" \
        --initial-advertise-peer-urls="http://127.0.0.1:$3" --initial-cluster="default=http://127.0.0.1:$3" \
        >"$SERVER_LOG" 2>&1 &
    SERVER_PID=$!
    for _ in $(seq 100); do
        if grep -q 'ready to serve client requests' "$SERVER_LOG"; then return; fi
        sleep 0.1
    done
    fail "$1 does not serve after 10 seconds"
}

# check_auth_state WHERE: checks the users and permissions that the session created.
check_auth_state() {
    expect "users in $1" "$(lines ann bob cid root)" "$(root user list)"
    expect "a permission in $1" "$(lines one 1)" "$(ctl --user ann:pw get one)"
    refused "a forbidden key in $1" "$DENIED" --user ann:pw get two
}

# Runs a real etcd on Trilith's snapshot, then Trilith on a real etcd's data directory.
both_ways() {
    local peer
    root snapshot save "$WORK/saved" >/dev/null 2>&1
    stop_server
    peer=$(free_port)
    etcdutl snapshot restore "$WORK/saved" --data-dir="$WORK/restored" \
        --initial-cluster="default=http://127.0.0.1:$peer" \
        --initial-advertise-peer-urls="http://127.0.0.1:$peer" >/dev/null 2>&1
    serve etcd "$WORK/restored" "$peer"
    check_auth_state "a snapshot"
    stop_server
    serve etcd "$WORK/real" "$peer"
    users_and_roles
    permissions
    stop_server
    serve "$SERVER" "$WORK/real" "$peer"
    check_auth_state "etcd's data directory"
    stop_server
    rm -rf "$WORK/restored" "$WORK/real"
}

command -v openssl >/dev/null || fail "openssl is missing: install it first"
SCHEME=http
[ $# -gt 0 ] || set -- "$(command -v etcdctl)" "$BUILT/etcdctl"
for CTL in "$@"; do
    [ -x "$CTL" ] || fail "$CTL is missing: install or build it first"
    PORT=$(free_port)
    CHECKS=0
    jwt_tokens
    # TLS ends at a proxy, so the member never sees the client's certificate.
    [ -n "$PROXY" ] || common_names
    start_server "$PORT"
    users_and_roles
    permissions
    both_ways
    echo "auth session with $CTL: $CHECKS checks passed"
done
