# shellcheck shell=bash
# Shared by the scripts for Patroni: installs it, and starts and queries its PostgreSQL servers.
#
#   DCS    the line of Patroni's configuration that says how it reaches etcd

# shellcheck source=tests/foreign/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

PATRONI=4.1.6
PSYCOPG=3.3.11
# The TTL of the leader key in seconds: the minimum that Patroni accepts.
TTL=20

BIN=$(find /usr/lib/postgresql -name pg_ctl -printf '%h\n' 2>/dev/null | sort -V | tail -n 1)
[ -n "$BIN" ] || fail "PostgreSQL is missing: install Debian's package postgresql"

# PostgreSQL refuses to run as root, and its user cannot read root's Python, or a clone in root's home. A private IPC
# namespace frees the shared memory of a killed server.
AS=()
PYTHON=python3
if [ "$(id -u)" = 0 ]; then
    AS=(unshare --ipc setpriv --reuid=postgres --regid=postgres --init-groups env --chdir=/ HOME="$WORK/home")
    PYTHON=/usr/bin/python3
    chmod 755 "$WORK"
fi
mkdir "$WORK/home"
[ ${#AS[@]} = 0 ] || chown postgres: "$WORK/home"

declare -A PATRONI_PID REST SQL
stop_cluster() {
    local name
    for name in "${!PATRONI_PID[@]}"; do
        # Patroni stops its PostgreSQL first.
        kill "${PATRONI_PID[$name]}" 2>/dev/null || true
        # After a failed bootstrap, it may never exit.
        timeout 30 tail --pid="${PATRONI_PID[$name]}" --sleep-interval=0.1 --follow /dev/null ||
            kill -KILL "${PATRONI_PID[$name]}" 2>/dev/null || true
        wait "${PATRONI_PID[$name]}" 2>/dev/null || true
    done
}
trap 'stop_cluster; cleanup' EXIT

start_patroni() {
    local name=$1
    REST[$name]=${REST[$name]:-$(free_port)}
    SQL[$name]=${SQL[$name]:-$(free_port)}
    cat >"$WORK/$name.yml" <<YAML
scope: test
name: $name
restapi:
  listen: 127.0.0.1:${REST[$name]}
  connect_address: 127.0.0.1:${REST[$name]}
$DCS
bootstrap:
  dcs:
    ttl: $TTL
    loop_wait: 1
    retry_timeout: 3
  initdb: [encoding: UTF8, locale: C, auth: trust, no-sync]
postgresql:
  listen: 127.0.0.1:${SQL[$name]}
  connect_address: 127.0.0.1:${SQL[$name]}
  data_dir: $WORK/home/$name
  bin_dir: $BIN
  pgpass: $WORK/home/$name.pgpass
  basebackup: [checkpoint: fast]
  authentication:
    superuser: {username: postgres, password: secret}
    replication: {username: replicator, password: secret}
  pg_hba: [local all all trust, host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
  parameters:
    unix_socket_directories: $WORK/home
    shared_buffers: 8MB
    fsync: "off"
    dynamic_shared_memory_type: mmap
YAML
    "${AS[@]}" "$WORK/venv/bin/patroni" "$WORK/$name.yml" >>"$WORK/$name.log" 2>&1 &
    PATRONI_PID[$name]=$!
}

# is NAME ROLE: queries the health endpoint that Patroni offers to load balancers.
is() {
    curl --silent --fail --output /dev/null "http://127.0.0.1:${REST[$1]}/$2"
}

sql() {
    "$BIN/psql" --host=127.0.0.1 --port="${SQL[$1]}" --username=postgres --no-psqlrc --tuples-only --no-align \
        --command="$2" 2>&1
}

# within SECONDS WHAT COMMAND...
within() {
    local seconds=$1 what=$2 began=$SECONDS
    shift 2
    until "$@"; do
        [ $((SECONDS - began)) -lt "$seconds" ] ||
            fail "timed out after $seconds seconds waiting until $what"$'\n'"$(tail -n 15 "$WORK"/*.log)"
        sleep 0.2
    done
}

"$PYTHON" -m venv "$WORK/venv"
"$WORK/venv/bin/pip" install --quiet --disable-pip-version-check --use-pep517 \
    "patroni[etcd,etcd3]==$PATRONI" "psycopg[binary]==$PSYCOPG"
