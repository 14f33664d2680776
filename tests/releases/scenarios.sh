# shellcheck shell=bash
# The scenarios of tests/releases/run, which starts this script in private namespaces. `start`, `stop`, `retry`,
# `healthy` and the migrations themselves come from docs/migration.md. Member mN runs on 127.0.0.N.

set -Eeuo pipefail
[ $$ = 1 ] || { echo "start this script through tests/releases/run" >&2; exit 1; }
trap 'echo "FAILED: line $LINENO, called from ${BASH_LINENO[*]}: $BASH_COMMAND" >&2' ERR
trap 'exit 1' INT TERM
ip link set lo up

PAGE=$PWD/docs/migration.md
LOAD=$PWD/tests/releases/load.py
# The entries between two snapshots. A restarted etcd has no entries from before its last snapshot.
SNAPSHOT_ENTRIES=20
eval "$(sed -n -e 's/SECONDS + 300/SECONDS + 90/' -e '/^[a-z_]*() {/,/^}/p' -e '/^CLUSTER=/p' "$PAGE")"
export ETCDCTL_ENDPOINTS

# paste_block N: runs the page's Nth block as a plain shell does, which continues after a failure.
paste_block() {
    eval "$(awk -v n="$1" '/^```$/ { inside = 0 } inside; /^```sh$/ { inside = ++blocks == n }' "$PAGE")" || return
}

ctl() {
    "$ETCD/etcdctl" "$@"
}

# at N ARGUMENTS...: calls one member.
at() {
    ETCDCTL_ENDPOINTS=127.0.0.$1:2379 ctl "${@:2}"
}

# use N...: makes these members the endpoints.
use() {
    ETCDCTL_ENDPOINTS=$(printf '127.0.0.%s:2379\n' "$@" | paste -sd,)
}

id_of() {
    ctl member list | grep "127.0.0.$1:2380" | cut -d, -f1
}

# configure N [VARIABLE=VALUE...]
configure() {
    printf 'ETCD_%s\n' {NAME,DATA_DIR}="m$1" {LISTEN,ADVERTISE}_CLIENT_URLS="http://127.0.0.$1:2379" \
        {LISTEN,INITIAL_ADVERTISE}_PEER_URLS="http://127.0.0.$1:2380" BCRYPT_COST=4 STRICT_RECONFIG_CHECK=false \
        {SNAPSHOT_COUNT,SNAPSHOT_CATCHUP_ENTRIES}=$SNAPSHOT_ENTRIES "${@:2}" >"m$1.env"
}

start_load() {
    python3 "$LOAD" write >>acknowledged &
    echo $! >load.pid
    await_writes 1
}

has_writes() {
    [ "$(wc -l <acknowledged)" -ge "$1" ]
}

await_writes() {
    touch acknowledged
    retry has_writes $(($(wc -l <acknowledged) + $1))
}

kill_all() {
    local file
    for file in *.pid; do
        kill -KILL "$(cat "$file")" || true
        wait "$(cat "$file")" || true
        rm "$file"
    done
}

# lists_voters N...: succeeds if each of these members lists exactly them, all as voters.
lists_voters() {
    local n expected
    expected=$(for n; do echo " started, m$n, http://127.0.0.$n:2380, http://127.0.0.$n:2379, false"; done)
    for n; do
        diff <(echo "$expected") <(at "$n" member list | cut -d, -f2- | sort) || return
    done
}

has_all_writes() {
    local endpoints
    IFS=, read -ra endpoints <<<"$ETCDCTL_ENDPOINTS"
    python3 "$LOAD" check "${endpoints[@]}" <acknowledged
}

# check N...: these members are one cluster, which takes writes and has all that it has acknowledged.
check() {
    use "$@"
    [ ! -e load.pid ] || await_writes 10
    retry lists_voters "$@"
    retry has_all_writes
    retry same_hashes
}

# runs DIR N...: these members run the server in that directory.
runs() {
    local n
    for n in "${@:2}"; do [ "/proc/$(cat "m$n.pid")/exe" -ef "$1/etcd" ]; done
}

# Restores the snapshot of another cluster into m1 and m8, and then forces m1 to continue alone.
restore_and_force() {
    local n pair=m1=http://127.0.0.1:2380,m8=http://127.0.0.8:2380 tool=$OLD/etcdutl
    # A release that has no etcdutl here inherits a cluster that 3.4 has restored.
    [ -x "$tool" ] || tool=/usr/bin/etcdctl
    configure 9 INITIAL_CLUSTER=m9=http://127.0.0.9:2380
    start m9 "${tool%/*}"
    retry at 9 put greeting hello
    at 9 snapshot save first.db
    kill_all

    for n in 1 8; do
        "$tool" snapshot restore first.db --data-dir m$n --name m$n --initial-cluster $pair \
            --initial-advertise-peer-urls http://127.0.0.$n:2380
        configure $n
        start m$n "$OLD"
    done
    retry at 1 put restored yes
    stop m8
    stop m1
    ETCD_FORCE_NEW_CLUSTER=true start m1 "$OLD"
}

# Creates m1 to m3 in $WORK/past: restored, forced, grown through learners, with authentication, and then killed.
create_past() {
    local n
    restore_and_force
    use 1
    start_load
    for n in 2 3; do
        retry ctl member add m$n --learner --peer-urls http://127.0.0.$n:2380
        configure $n INITIAL_CLUSTER_STATE=existing "INITIAL_CLUSTER=$(cut -d, -f-$n <<<"$CLUSTER")"
        start m$n "$OLD"
        retry ctl member promote "$(id_of $n)"
    done
    await_writes $((2 * SNAPSHOT_ENTRIES))
    check 1 2 3

    ctl user add root:secret
    ctl user grant-role root root
    ctl auth enable
    kill_all
    rm -r m8* m9*
    mkdir "$WORK/past"
    mv ./* "$WORK/past"
}

start_old_cluster() {
    local n
    [ -d "$WORK/past" ] || create_past
    cp -a --sparse=always "$WORK"/past/* .
    export ETCDCTL_USER=root:secret
    for n in 1 2 3; do start "m$n" "$OLD"; done
    use 1 2 3
    healthy
    start_load
}

in_place() {
    start_old_cluster
    paste_block 2
    runs "$TRILITH" 1 2 3
    check 1 2 3

    paste_block 3
    runs "$ETCD" 1 2 3
    check 1 2 3
}

# back_through_learner OLD NEW
back_through_learner() {
    local command
    "$TRILITH/etcdctl" member replace "m$1" --peer-urls "http://127.0.0.$2:2380" >"m$2.variables" &
    command=$!
    retry grep INITIAL_CLUSTER_STATE "m$2.variables"
    configure "$2" INITIAL_CLUSTER_STATE=existing
    grep INITIAL_CLUSTER= "m$2.variables" | tr -d '"' | sed "s|m$1\(=http://127.0.0.$2\)|m$2\1|" >>"m$2.env"
    start "m$2" "$ETCD"
    wait $command
    stop "m$1" || true
}

learners() {
    local n
    start_old_cluster
    for n in 1 2 3; do
        ETCD_DISCOVERY_USER=root ETCD_DISCOVERY_PASSWORD=secret through_learner $n $((n + 3))
        grep "applied snapshot" m$((n + 3)).log
        check $((n + 1)) $((n + 2)) $((n + 3))
    done
    runs "$TRILITH" 4 5 6

    for n in 4 5 6; do
        back_through_learner $n $((n + 3))
        check $((n + 1)) $((n + 2)) $((n + 3))
    done
}

snapshot() {
    local original=$ETCD replacement=$TRILITH
    start_old_cluster
    stop load
    paste_block 5
    runs "$TRILITH" 1 2 3
    start_load
    check 1 2 3

    stop load
    ETCD=$replacement TRILITH=$original paste_block 5
    runs "$ETCD" 1 2 3
    start_load
    check 1 2 3
}

database_file() {
    start_old_cluster
    stop load
    check 1 2 3
    paste_block 6
    has_all_writes
    [ "$(ctl member list | wc -l)" = 1 ]
}

# A converted member receives a snapshot from etcd, and then etcd receives one from Trilith.
lagging_members() {
    local n
    start_old_cluster
    stop m3
    await_writes $((3 * SNAPSHOT_ENTRIES))
    for n in 1 2; do stop m$n; done
    for n in 1 2; do start m$n "$OLD"; done
    : >m3.log
    start m3 "$TRILITH"
    check 1 2 3
    grep "applied snapshot" m3.log

    to_trilith m2
    stop m1
    await_writes $((5 * SNAPSHOT_ENTRIES))
    for n in 2 3; do stop m$n; done
    for n in 2 3; do start m$n "$TRILITH"; done
    # A restarted member offers its whole segment until it has truncated its log again.
    await_writes $((5 * SNAPSHOT_ENTRIES))
    start m1 "$OLD"
    check 1 2 3
    grep "follower needs a snapshot" m2.log m3.log
}

# bootstrap DIR DIR DIR: founds a cluster. The third member starts late, so the others cannot know its release.
bootstrap() {
    local n
    for n in 1 2 3; do configure $n "INITIAL_CLUSTER=$CLUSTER" SNAPSHOT_COUNT=10000; done
    start m1 "$1"
    start m2 "$2"
    start_load
    start m3 "$3"
    check 1 2 3
    for n in 1 2 3; do retry has_old_cluster_version $n; done
    check 1 2 3
}

has_old_cluster_version() {
    [ "$(curl -sS "127.0.0.$1:2379/version" | jq -r .etcdcluster)" = "${RELEASE:0:3}.0" ]
}

# logs_in N PASSWORD
logs_in() {
    curl -fsS "127.0.0.$1:2379/v3/auth/authenticate" -d "{\"name\": \"root\", \"password\": \"$2\"}"
}

bootstrap_led_by_trilith() {
    bootstrap "$TRILITH" "$TRILITH" "$OLD"

    # etcd 3.4 hashes the password of an entry itself.
    local client=("$TRILITH/etcdctl" --command-timeout=30s)
    use 1
    "${client[@]}" user add root:first
    "${client[@]}" user grant-role root root
    "${client[@]}" auth enable
    retry logs_in 3 first
    "${client[@]}" --user=root:first user passwd root --interactive=false <<<second
    retry logs_in 3 second
    retry logs_in 2 second

    # Only 3.4 would store the empty password.
    [ "$RELEASE" = 3.4 ] || return 0
    { "${client[@]}" --user=root:second user passwd root --interactive=false <<<'' 2>&1 || true; } |
        grep 'would let anyone log in'
    logs_in 3 second
}

bootstrap_led_by_etcd() {
    bootstrap "$OLD" "$OLD" "$TRILITH"
}

# fails_without WORD N: the block fails if each tool fails that has this word as an argument.
fails_without() {
    local tool
    mkdir -p broken/{etcd,trilith}
    ln -sf "$TRILITH/etcd" broken/trilith
    ln -sf "$ETCD/etcd" broken/etcd
    for tool in "etcd/etcdctl=$ETCD/etcdctl" "trilith/etcdutl=$TRILITH/etcdutl"; do
        printf '#!/bin/sh\ncase " $* " in *" %s "*) exit 1 ;; esac\nexec "%s" "$@"\n' "$1" "${tool#*=}" \
            >"broken/${tool%%=*}"
        chmod +x "broken/${tool%%=*}"
    done
    (
        # Gives up on the failing command at once.
        eval "patient_$(declare -f retry)"
        eval "retry() { if [[ \$* == *${1%kv}* ]]; then \"\$@\"; else patient_retry \"\$@\"; fi; }"
        ! ETCD=$PWD/broken/etcd TRILITH=$PWD/broken/trilith paste_block "$2"
    )
}

# After a failed command, no block deletes data or touches a further member.
failing_commands() {
    start_old_cluster
    fails_without save 5
    fails_without restore 5
    runs "$OLD" 1 2 3

    fails_without health 2
    runs "$OLD" 2 3
    healthy
    fails_without hashkv 2
    ls m{1,2,3}/member/snap/db.etcd

    fails_without export 3
    runs "$TRILITH" 2 3
    start m1 "$TRILITH"
    check 1 2 3
    fails_without health 4
    runs "$TRILITH" 1
    id_of 1
}

RELEASE=$1
shift
[ $# -gt 0 ] ||
    set -- in_place learners snapshot database_file lagging_members bootstrap_led_by_{trilith,etcd} failing_commands
for scenario; do
    mkdir "$WORK/current"
    cd "$WORK/current"
    unset ETCDCTL_USER
    began=$SECONDS
    $scenario
    echo "mixed: etcd $RELEASE, $scenario: $(wc -l <acknowledged) writes kept, $((SECONDS - began)) s" >&3
    kill_all
    rm -r "$WORK/current"
done
