#!/usr/bin/env bash
# An operator's work with Trilith's etcdctl and etcdutl: the commands of backup and defragmentation jobs, a restore
# into three members, failover, TLS errors, and make-mirror, whose result must equal that of etcd's.
# cluster.sh covers move-leader and membership changes.

source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

CTL=$BUILT/etcdctl
UTL=$BUILT/etcdutl
declare -A PID URL PEER
export ETCDCTL_API=3

# spawn NAME COMMAND...: runs a command in the background, with its output in NAME.log.
spawn() {
    "${@:2}" >"$1.log" 2>&1 &
    PID[$1]=$!
}

stop() {
    local name
    for name in "$@"; do
        kill -KILL "${PID[$name]}" || true
        wait "${PID[$name]}" || true
        unset "PID[$name]"
    done 2>/dev/null
}
trap 'stop "${!PID[@]}"; cleanup' EXIT

# allocate SCHEME NAME...
allocate() {
    local name
    for name in "${@:2}"; do
        URL[$name]=$1://127.0.0.1:$(free_port)
        PEER[$name]=http://127.0.0.1:$(free_port)
    done
}

# start NAME FLAGS...
start() {
    spawn "$1" env -i "$SERVER" --name="$1" --data-dir="$1" --listen-client-urls="${URL[$1]}" \
        --advertise-client-urls="${URL[$1]}" --listen-peer-urls="${PEER[$1]}" --bcrypt-cost=4 \
        --initial-advertise-peer-urls="${PEER[$1]}" --initial-cluster="$1=${PEER[$1]}" "${@:2}"
}

# at NAMES ARGUMENTS...: etcdctl with the endpoints of these members.
at() {
    local name endpoints=
    for name in $1; do endpoints+=${endpoints:+,}${URL[$name]}; done
    ETCDCTL_ENDPOINTS=$endpoints "$CTL" --command-timeout=30s --dial-timeout=30s "${@:2}"
}

# eventually PATTERN COMMAND...: repeats a command until a line of its output matches.
eventually() {
    local deadline=$((SECONDS + 60))
    CHECKS=$((CHECKS + 1))
    until "${@:2}" >seen 2>&1 || true; grep -qE -- "$1" seen; do
        ((SECONDS < deadline)) || fail "${*:2} does not print $1:"$'\n'"$(cat seen)"
        sleep 0.1
    done
}

ready() {
    local name
    for name in "$@"; do eventually 'ready to serve client requests' cat "$name.log"; done
}

# field NAME: the distinct numbers of a JSON field on standard input. Jobs often use grep for this.
field() {
    grep -oE "\"$1\":[0-9]+" | cut -d: -f2 | sort -u
}

backup_and_restore() {
    local name status
    allocate http plain m1 m2 m3
    start plain
    ready plain
    for name in a b c; do at plain put "$name" "value of $name" >/dev/null; done
    at plain endpoint health >/dev/null
    "$CTL" snapshot save backup.db --endpoints "${URL[plain]}" >/dev/null 2>&1 || fail "snapshot save"
    expect "revision of the backup" 4 "$("$UTL" --write-out=json snapshot status backup.db | field revision)"
    kill "${PID[plain]}"
    wait "${PID[plain]}" || true
    cp plain/member/snap/db copied.db
    start plain
    ! "$UTL" snapshot restore copied.db --data-dir refused 2>/dev/null || fail "restored a file without a hash"
    CLUSTER=m1=${PEER[m1]},m2=${PEER[m2]},m3=${PEER[m3]}
    for name in m1 m2 m3; do
        local file=(backup.db)
        [ $name != m3 ] || file=(copied.db --skip-hash-check)
        "$UTL" snapshot restore "${file[@]}" --name $name --data-dir $name --initial-cluster "$CLUSTER" \
            --initial-cluster-token restored --initial-advertise-peer-urls "${PEER[$name]}" 2>err || fail "$(cat err)"
        start $name
    done
    ready plain m1 m2 m3
    for name in m1 m2 m3; do expect "keys of $name" "$(at plain get --prefix '')" "$(at $name get --prefix '')"; done
    status=$(at "plain m1 m2 m3" endpoint status -w json)
    expect "distinct cluster ids" 2 "$(field cluster_id <<<"$status" | wc -l)"
    expect "distinct member ids" 4 "$(field member_id <<<"$status" | wc -l)"
}

defragmentation_job() {
    expect "revision in JSON" 4 "$(at m1 endpoint status --write-out=json | field revision)"
    expect "revision in fields" 4 "$(at m1 get none -w fields | awk '/"Revision"/ { print $3 }')"
    expect "abbreviated compaction" "compacted revision 4" "$(at m1 compact 4)"
    expect "defrag" 3 "$(at m1 defrag --cluster | grep -c '^Finished defragmenting')"
    expect "alarms" "" "$(at m1 alarm disarm 2>&1 && at m1 alarm list 2>&1)"
    expect "health" 3 "$(at m1 endpoint --cluster health 2>&1 | grep -c 'is healthy')"
    expect "status table" 3 "$(at m1 --write-out=table endpoint status --cluster | grep -c http://)"
    expect "distinct hashes" 1 "$(at m1 endpoint hashkv --cluster -w json | field hash | wc -l)"
}

# certify NAME DAYS
certify() {
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1.key" |
        openssl x509 -req -CA ca.crt -CAkey ca.key -CAcreateserial -days "$2" -out "$1.crt" \
            -extfile <(echo subjectAltName=IP:127.0.0.1)
} 2>/dev/null

certificates() {
    local get=(get a --print-value-only --cacert ca.crt) brief=--command-timeout=1s
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout ca.key -out ca.crt \
        2>/dev/null
    certify valid 2
    certify expired 0
    allocate https secure outdated auto
    start secure --cert-file=valid.crt --key-file=valid.key --client-cert-auth --trusted-ca-file=ca.crt
    start outdated --cert-file=expired.crt --key-file=expired.key
    SERVER=$(command -v etcd) start auto --auto-tls
    ready secure outdated auto
    eventually '^Error: .*certificate required' at secure "${get[@]}" $brief
    eventually '^Error: .*certificate has expired' at outdated "${get[@]}" $brief
    eventually '^Error: .*expired certificate' at secure "${get[@]}" $brief --cert expired.crt --key expired.key
    expect "failover after rejected certificates" "value of a" "$(at "secure outdated plain" "${get[@]}")"
    eventually P-521 openssl x509 -in auto/fixtures/client/cert.pem -text
    expect "etcd's --auto-tls" OK "$(at auto put a b --cacert auto/fixtures/client/cert.pem)"
    expect "etcd's --auto-tls, unverified" OK "$(at auto put a b --insecure-skip-tls-verify)"
    stop outdated auto
}

TLS=(--cacert=ca.crt --cert=valid.crt --key=valid.key --user=root:secret)

# mirror_with ETCDCTL FILE PREFIX FLAGS...: mirrors in/ to PREFIX. Saves the keys and the number of new revisions.
mirror_with() {
    local before
    at plain del --prefix '' >/dev/null
    before=$(at secure "${TLS[@]}" del --prefix '' -w json | field revision)
    at plain txn <<<$'\nput in/old 1\nput in/gone 2\nput other 3\n\n\n' >/dev/null
    spawn mirror "$1" --endpoints="${URL[plain]}" make-mirror "${URL[secure]}" "${TLS[@]/#--/--dest-}" "${@:4}"
    eventually '^1$' at secure "${TLS[@]}" get "$3old"
    at plain txn <<<$'\nput in/a 4\nput in/b 5\ndel in/gone\n\n\n' >/dev/null
    at plain put in/last 6 >/dev/null
    eventually '^6$' at secure "${TLS[@]}" get "$3last"
    stop mirror
    at secure "${TLS[@]}" get --prefix '' >"$2"
    echo $(($(at secure "${TLS[@]}" get none -w json | field revision) - before)) >>"$2"
}

same_mirror() {
    mirror_with etcdctl theirs "$@"
    mirror_with "$CTL" ours "$@"
    expect "make-mirror ${*:2}" "$(cat theirs)" "$(cat ours)"
}

mirrors() {
    local revision
    at secure "${TLS[@]}" user add root:secret >/dev/null
    at secure "${TLS[@]}" auth enable >/dev/null 2>&1
    same_mirror in/
    same_mirror in/ --prefix=in/
    same_mirror out/ --prefix=in/ --dest-prefix=out/ --max-txn-ops=2
    same_mirror '' --prefix=in/ --no-dest-prefix --dest-user=root --dest-password=secret

    at secure "${TLS[@]}" put back/skipped 1 >/dev/null
    revision=$(at secure "${TLS[@]}" put back/first 2 -w json | field revision)
    spawn mirror "$CTL" --endpoints="${URL[secure]}" "${TLS[@]}" make-mirror --prefix=back/ --rev="$revision" \
        "${URL[plain]}"
    eventually '^2$' at plain get back/first
    # The mirror has not sent the next write when its destination goes down, so it must wait and then send it.
    stop plain
    at secure "${TLS[@]}" put back/second 3 >/dev/null
    start plain
    eventually '^3$' at plain get back/second
    expect "make-mirror --rev" "$(lines back/first 2 back/second 3)" "$(at plain get --prefix back/)"
    stop mirror secure
    ENDPOINT=${URL[m1]} refused "mirror of a compacted revision" \
        "etcdserver: mvcc: required revision has been compacted" make-mirror --rev=2 "${URL[plain]}"
}

loss_of_a_member() {
    local all=("$CTL" --endpoints="${URL[m1]},${URL[m2]},${URL[m3]}" --command-timeout=30s) lease renewals
    allocate http learner
    eventually 'added' at m1 member add learner --learner --peer-urls="${PEER[learner]}"
    start learner --initial-cluster="$CLUSTER,learner=${PEER[learner]}" --initial-cluster-state=existing
    ready learner
    expect "a learner in front" OK "$(at "learner m1" put watched 1)"
    lease=$(at m1 lease grant 15 | cut -d' ' -f2)
    spawn renewer "${all[@]}" lease keep-alive "$lease"
    spawn watcher "${all[@]}" watch watched --rev=5
    spawn mirror "${all[@]}" make-mirror --prefix=watched "${URL[plain]}"
    spawn holder "${all[@]}" lock mutex --ttl=15
    spawn leader "${all[@]}" elect office first
    spawn observer "${all[@]}" elect --listen office
    eventually ^mutex/ cat holder.log
    eventually ^first cat observer.log
    spawn waiter "${all[@]}" lock mutex --ttl=15
    spawn candidate "${all[@]}" elect office second
    eventually '"count":2' at m1 get --prefix mutex/ -w json
    eventually '"count":2' at m1 get --prefix office/ -w json
    eventually ^1 at plain get watched

    stop m1
    renewals=$(wc -l <renewer.log)
    at "m2 m3" endpoint health >/dev/null
    expect "a dead member in front" OK "$(at "m1 m2" put watched 2)"
    eventually ^2 cat watcher.log
    expect "each event once" "$(lines PUT watched 1 PUT watched 2)" "$(cat watcher.log)"
    eventually ^2 at plain get watched
    eventually keepalived tail -n +$((renewals + 1)) renewer.log
    expect "the contenders still wait" "" "$(cat waiter.log candidate.log)"
    kill "${PID[holder]}" "${PID[leader]}"
    wait "${PID[holder]}" && wait "${PID[leader]}" || fail "no clean release: $(cat holder.log leader.log)"
    unset 'PID[holder]' 'PID[leader]'
    eventually ^mutex/ cat waiter.log
    eventually ^second cat observer.log

    stop m2
    eventually 'no leader' at m3 endpoint status
    expect "a member without a leader in front" OK "$(at "m3 plain" put a b)"
    expect "a member without a leader as the last resort" 2 \
        "$(at "m3 m1" get watched --consistency=s --print-value-only)"
}

cd "$WORK"
for scenario in backup_and_restore defragmentation_job certificates mirrors loss_of_a_member; do
    $scenario
    echo "$scenario: passed"
done
echo "$CHECKS checks passed"
