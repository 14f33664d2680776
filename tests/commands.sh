# Shared by the tests that run the commands of a page in docs/ as they are written.

# run_commands PAGE CHECK: runs the page's `sh` blocks in order, in an empty directory and a private network namespace.
# CHECK is shell code that defines `check`; `check N` runs after block N. Needs root or user namespaces.
run_commands() {
    local work
    work=$(mktemp -d)
    # shellcheck disable=SC2064 # $work must expand now
    trap "rm -rf '$work'" EXIT
    {
        cat <<'HEAD'
set -uo pipefail
trap 'echo "FAILED: line $LINENO: $BASH_COMMAND"; exit 1' ERR
set -E
ip link set lo up
HEAD
        echo "$2"
        awk '
            /^```$/ && inside { inside = 0; print "check " ++blocks }
            inside
            /^```sh$/ { inside = 1 }' "$1"
    } >"$work/script"

    local namespaces=(--net --pid --fork --kill-child --mount-proc)
    [ "$(id -u)" = 0 ] || namespaces+=(--map-root-user)
    (
        cd "$work"
        if ! timeout --signal=KILL 300 unshare "${namespaces[@]}" bash script >output 2>&1; then
            cat output >&2
            for log in *.log; do echo "--- end of $log"; tail -n 5 "$log"; done >&2
            exit 1
        fi
    )
    echo "docs: all $(grep -c '^check ' "$work/script") blocks of commands in $1 work as written"
}
