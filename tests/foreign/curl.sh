#!/usr/bin/env bash
# Runs the curl commands of etcd's guides against the JSON gateway: keys, watches, transactions, users and invalid
# requests. The responses of Trilith, or of $SERVER, must match those of the real etcd. Then checks what only Trilith
# serves: the paths of releases before 3.4, and an OpenAPI description. Finally, the Prometheus parser reads the
# metrics of both listeners.

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

PROMETHEUS_CLIENT=0.27.0

command -v curl >/dev/null || fail "curl is missing: install it first"

# call PATH BODY [CURL ARGUMENTS]: prints the request, and status and body of the answer.
call() {
    local path=$1 body=$2
    shift 2
    echo "$path $body $*"
    curl --silent --show-error --max-time 30 -L "http://127.0.0.1:$PORT$path" -X POST -d "$body" "$@" \
        -w '\n%{http_code}\n'
}

# Normalizes lines of JSON: sorts the keys and masks server-specific values. Other lines pass through.
comparable() {
    python3 -c '
import json, sys
OWN = {"cluster_id", "member_id", "raft_term", "ID", "token", "peerURLs", "clientURLs"}
def own(value):
    if isinstance(value, dict):
        return {name: "own" if name in OWN else own(item) for name, item in value.items()}
    return [own(item) for item in value] if isinstance(value, list) else value
for line in sys.stdin:
    # Depending on a hash of the binary, protobuf for Go has a non-breaking space here.
    line = line.replace("proto:\u00a0", "proto: ")
    try:
        print(json.dumps(own(json.loads(line)), sort_keys=True))
    except ValueError:
        print(line, end="")'
}

# Keys and values in base64: foo Zm9v, fop Zm9w, bar YmFy, baz YmF6.
keys() {
    local prefix=$1
    call "$prefix/kv/put" '{"key": "Zm9v", "value": "YmFy"}'
    call "$prefix/kv/put" '{"key": "Zm9w", "value": "YmF6", "prev_kv": true}' -H 'Content-Type: application/json'
    call "$prefix/kv/range" '{"key": "Zm9v"}'
    call "$prefix/kv/range" '{"key": "Zm9v", "range_end": "Zm9x"}'
    call "$prefix/kv/range" '{"key": "Zm9v", "rangeEnd": "Zm9x", "limit": 1, "sortOrder": "DESCEND"}'
    call "$prefix/kv/deleterange" '{"key": "Zm9w"}'
    call "$prefix/kv/range" '{"key": "bm9uZQ=="}'
}

transactions() {
    local condition='"compare": [{"target": "MOD", "key": "Zm9v", "modRevision": "1"}]'
    call /v3/kv/txn "{$condition, \"success\": [], \"failure\": [{\"requestRange\": {\"key\": \"Zm9v\"}}]}"
    call /v3/kv/txn '{"compare": [{"result": "GREATER", "target": "VERSION", "key": "Zm9v", "version": 0}],
        "success": [{"requestPut": {"key": "Zm9v", "value": "YmF6"}}]}'
    call /v3/kv/txn '{"compare": [{"result": 1, "target": 1, "key": "Zm9v", "create_revision": "0"}],
        "success": [{"request_put": {"key": "Zm9v", "value": "YmFy", "prev_kv": true}}]}'
}

# wait_for TEXT FILE
wait_for() {
    for _ in $(seq 100); do
        if grep -q "$1" "$2"; then return; fi
        sleep 0.1
    done
    fail "no $1 after 10 seconds: $(cat "$2")"
}

watch() {
    local watcher
    : >"$WORK/watch"
    curl --silent -N "http://127.0.0.1:$PORT/v3/watch" -X POST -d '{"create_request": {"key": "Zm9v"}}' \
        >"$WORK/watch" &
    watcher=$!
    wait_for created "$WORK/watch"
    call /v3/kv/put '{"key": "Zm9v", "value": "YmFy"}'
    wait_for events "$WORK/watch"
    kill "$watcher"
    wait "$watcher" || true
    cat "$WORK/watch"
}

leases_and_members() {
    call /v3/lease/grant '{"TTL": 600}'
    call /v3/lease/grant '{"TTL": "600", "ID": "7"}'
    call /v3/kv/put '{"key": "Zm9v", "value": "YmFy", "lease": 7}'
    call /v3/lease/keepalive '{"ID": 7}'
    call /v3/lease/revoke '{"ID": 7}'
    call /v3/lease/revoke '{"ID": 7}'
    call /v3/cluster/member/list '{}'
    call /v3/auth/status '{}'
}

refusals() {
    call /v3/kv/put '{"key": "Zm9v", "value": '
    call /v3/kv/put '{"key": "foo "}'
    call /v3/kv/put '{}'
    call /v3/kv/range ''
    call /v3/kv/none '{}'
    call /v3/kv/range '{}' -X GET
    call /v3/kv/range '{"key": "Zm9v"}' -H 'Origin: http://page.example' -D - | tr '[:upper:]' '[:lower:]' |
        grep ^access-control | sort
    call /v3alph/kv/range '{"key": "Zm9v"}'
}

users() {
    local token
    call /v3/auth/user/add '{"name": "root", "password": "pass"}'
    call /v3/auth/role/add '{"name": "root"}'
    call /v3/auth/user/grant '{"user": "root", "role": "root"}'
    call /v3/auth/enable '{}'
    call /v3/kv/put '{"key": "Zm9v", "value": "YmFy"}'
    call /v3/auth/authenticate '{"name": "root", "password": "wrong"}'
    call /v3/auth/authenticate '{"name": "root", "password": "pass"}' | tee "$WORK/login"
    token=$(grep -o '"token": *"[^"]*"' "$WORK/login" | cut -d'"' -f4)
    [ -n "$token" ] || fail "no token: $(cat "$WORK/login")"
    # The request is shown without the token.
    call /v3/kv/put '{"key": "Zm9v", "value": "YmFy"}' -H "Authorization: $token" | sed "s/$token/TOKEN/"
    call /v3/kv/put '{"key": "Zm9v", "value": "YmFy"}' -H 'Authorization: nonsense'
    call /v3/auth/disable '{}' -H "Authorization: $token" | sed "s/$token/TOKEN/"
}

session() {
    keys /v3
    keys /v3beta
    transactions
    watch
    leases_and_members
    refusals
    users
}

# answers SERVER FILE: leaves the server running.
answers() {
    METRICS=$(free_port)
    SERVER=$1 start_server "$PORT" --listen-metrics-urls="http://127.0.0.1:$METRICS"
    session >"$WORK/raw"
    comparable <"$WORK/raw" >"$2"
}

PORT=$(free_port)
PROXY='' answers "$(command -v etcd)" "$WORK/etcd"
stop_server
answers "$SERVER" "$WORK/ours"
diff "$WORK/etcd" "$WORK/ours" >"$WORK/difference" || fail "$(lines "etcd <, > ours:" "$(cat "$WORK/difference")")"
echo "curl: $(grep -c '^/v3' "$WORK/ours") requests got matching responses"

if ! [ "$SERVER" -ef "$(command -v etcd)" ]; then
    # The guides of release 3.2 and before.
    expect "an older path" '{"count": "1", "header": "own", "kvs": [{"key": "Zm9v"}]}' \
        "$(call /v3alpha/kv/range '{"key": "Zm9v", "keys_only": true}' | sed -n 2p | python3 -c '
import json, sys
answer = json.load(sys.stdin)
print(json.dumps({"count": answer["count"], "header": "own", "kvs": [{"key": kv["key"]} for kv in answer["kvs"]]}))')"
    expect "routes missing from openapi.json" "" \
        "$(curl --silent --fail "http://127.0.0.1:$PORT/openapi.json" | python3 -c '
import json, sys
described = json.load(sys.stdin)["paths"]
rows = [line.split("\t") for line in open(sys.argv[1])]
print(*[row[1] for row in rows if row[3].startswith("gateway to ") and row[1] not in described])
' "$ROOT/proto/reference/http.tsv" 2>&1)"
fi

python3 -m venv "$WORK/venv"
"$WORK/venv/bin/pip" install --quiet --disable-pip-version-check prometheus-client==$PROMETHEUS_CLIENT
for port in "$PORT" "$METRICS"; do
    curl --silent --fail "http://127.0.0.1:$port/metrics" | "$WORK/venv/bin/python" -c '
import sys
from prometheus_client.parser import text_string_to_metric_families
families = text_string_to_metric_families(sys.stdin.read())
samples = {sample.name: sample.value for family in families for sample in family.samples}
assert samples["etcd_server_has_leader"] == 1, samples
assert samples["etcd_mvcc_put_total"] > 0, samples
print("metrics:", len(samples), "sample names parsed")' || fail "the metrics of port $port cannot be read"
done
