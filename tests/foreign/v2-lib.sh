# shellcheck shell=bash
# Shared by the scripts for the v2 API, which source lib.sh first: runs several members, of Trilith or etcd.

# Debian's etcd 3.4, which has the original v2 API.
export ETCD_3_4=/usr/bin/etcd

declare -A CLIENT PEER PID

# urls NAME...: chooses the client and peer URL of each process.
urls() {
    local name
    for name in "$@"; do
        CLIENT[$name]=http://127.0.0.1:$(free_port)
        PEER[$name]=http://127.0.0.1:$(free_port)
    done
}

# launch NAME PROGRAM FLAGS...: starts a process on its data directory, which may exist.
launch() {
    env -i "$2" --name="$1" --data-dir="$WORK/$1" --listen-client-urls="${CLIENT[$1]}" \
        --advertise-client-urls="${CLIENT[$1]}" --listen-peer-urls="${PEER[$1]}" \
        --initial-advertise-peer-urls="${PEER[$1]}" "${@:3}" >>"$WORK/$1.log" 2>&1 &
    PID[$1]=$!
}

# ready NAME...: waits until each process serves and has a leader.
ready() {
    local name end=$((SECONDS + 60))
    for name in "$@"; do
        until curl --silent --fail --max-time 2 --output /dev/null "${CLIENT[$name]}/health"; do
            if ! kill -0 "${PID[$name]}" 2>/dev/null || [ "$SECONDS" -ge "$end" ]; then
                fail "$name does not serve:"$'\n'"$(tail -n 5 "$WORK/$name.log")"
            fi
            sleep 0.1
        done
    done
}

# halt SIGNAL NAME...
halt() {
    local name
    for name in "${@:2}"; do
        { kill "-$1" "${PID[$name]}" && wait "${PID[$name]}"; } 2>/dev/null || true
        unset "PID[$name]"
    done
}

halt_all() {
    halt KILL "${!PID[@]}"
}
trap 'halt_all; cleanup' EXIT

# v2ctl NAME ARGUMENTS...: runs Debian's etcdctl with the v2 API.
v2ctl() {
    ETCDCTL_API=2 /usr/bin/etcdctl --endpoints="${CLIENT[$1]}" "${@:2}"
}
