# shellcheck shell=bash disable=SC1090,SC1091 # the blocks are generated files
# The checks and faults of tests/operations. They share the page's shell, so they set no option and no trap.

ip link set lo up
PS1='' PS2=''
pastes=0 stub_faults=0 real_faults=0 highest=0
# The commands that can be made to fail.
STEPS=(etcdctl etcdutl start stop healthy mktemp mkdir mv cp rm ls find diff sync mountpoint sed chown systemctl)

die() { echo "FAILED: $*"; exit 1; }
must() { "$@" || die "$*"; }
finish() {
    printf '\nPASSED %s\n' "$pastes pasted blocks, $stub_faults faults among stubs, $real_faults among members"
}

revision() { etcdctl get greeting -w json | jq .header.revision; }
values() { etcdctl get --prefix "$1" --print-value-only | xargs; }
stores() { find . -path './m*/member/snap/db' -printf '%i\n' | sort; }
is_backed_up() {
    curl -fs http://127.0.0.{1,2,3}:2379/metrics |
        awk -v wanted="$(revision)" '/^trilith_backup_revision / && $2 >= wanted { found = 1 } END { exit !found }'
}
hashes_agree() {
    etcdctl endpoint hashkv >hashes && [ "$(cut -d' ' -f2 hashes | uniq -c | awk '{ print $1 }')" = 3 ]
}
is_restore() { [[ $1 == @(restore-1|return-to-a-point-in-time-1|from-the-continuous-backup-2) ]]; }

# Checks the state that a block must leave.
check_state() {
    case $1 in
    replace-a-member-1 | from-a-surviving-member-1 | from-the-continuous-backup-1) return ;;
    restore-with-a-separate-log-1) must [ "$(grep -l 'foreign log' m?.log | wc -l)" = 3 ]; return ;;
    from-a-surviving-member-2) must [ "$(ETCDCTL_ENDPOINTS=127.0.0.1:2379 values greeting)" = hello ]; return ;;
    esac
    must [ "$(values greeting)" = hello ]
    must retry hashes_agree
    must retry is_backed_up
    if is_restore "$1"; then must [ "$(revision)" -ge $((highest + 1000000000)) ]; fi

    case $1 in
    back-up-2) must grep -x "Verified revision=4 keys=3 hashkv=$(awk -F', ' '{ print $2; exit }' hashes) .*-1" saved ;;
    undo-a-deletion-2) must grep ' delete /app/colour$' <(etcdutl backup history "$BACKUP" /app/colour) ;;
    undo-a-deletion-3) must [ "$(values /app/)" = large ] ;;
    undo-a-deletion-4) must [ "$(values /app/)" = 'blue large' ] ;;
    return-to-a-point-in-time-1) must [ "$(values /app/)" = 'blue small' ] ;;
    recover-from-a-corrupt-member-2) must grep damage m2.log; stop m2; must etcdutl verify m2; start m2; healthy ;;
    free-space-1) must grep 'has been compacted' <(etcdctl get greeting --rev $(($(revision) - 1)) 2>&1) ;;
    from-a-surviving-member-3) source "$WORK/blocks/from-a-surviving-member-2" && die 'forced a running cluster' ;;
    from-the-continuous-backup-2) must [ "$(values last-write)" = "${last_write:-kept}" ] ;;
    move-the-log-to-another-disk-2) must [ ! -e m1/member/wal ]; must ls m{1,2,3}.wal/*.wal ;;
    restore-with-a-separate-log-2)
        must [ "$(revision)" -gt 7000000000 ]
        must [ ! -e m1/member/wal ]
        must mountpoint m1.wal
        ;;
    esac
}

# after_block NAME STATUS
after_block() {
    [ "$2" = 0 ] || die "$1 has the status $2"
    echo "checking $1 after $SECONDS s"
    check_state "$1"
    pastes=$((pastes + 1))

    # The next use must not restore the file or the revision of this one.
    is_restore "$1" || return 0
    [ "$1" != from-the-continuous-backup-2 ] || last_write=$pastes
    must etcdctl put last-write "$pastes"
    must retry is_backed_up
    highest=$(revision)
}

# run_step NAME COMMAND...: records a step, and fails if its number is $failing. Steps within it do not count.
run_step() {
    local steps
    if [ -z "${in_step:-}" ]; then
        echo "$1" >>"$WORK/steps"
        mapfile steps <"$WORK/steps"
        [ ${#steps[@]} != "$failing" ] || return 1
    fi
    in_step=yes "${@:2}"
}

stub() { [ "$1" != mktemp ] || echo stub; }
real() { if declare -F "page_$1" >/dev/null; then "page_$1" "${@:2}"; else command "$@"; fi; }

# paste_failing NAME NUMBER (stub | real): the block must end at that step. Returns 1 if it has fewer steps.
paste_failing() {
    local failing=$2 step definition status steps
    : >"$WORK/steps"
    (
        for step in "${STEPS[@]}"; do
            if definition=$(declare -f "$step"); then eval "page_$definition"; fi
            eval "$step() { run_step $step $3 $step \"\$@\"; }"
        done
        source "$WORK/blocks/$1"
    )
    status=$?

    mapfile -t steps <"$WORK/steps"
    [ ${#steps[@]} -le "$2" ] || die "$1 goes on after its step $2 has failed: ${steps[*]}"
    if [ ${#steps[@]} -lt "$2" ]; then
        [ $status = 0 ] || die "$1 fails by itself after: ${steps[*]}"
        return 1
    fi
    [ $status != 0 ] || die "$1 hides the failure of its step $2"
    failed_step=${steps[-1]}
}

# Fails each step of a block, in a copy of the directories without their files.
fail_among_stubs() {
    local number=1 copy
    copy=$(mktemp -d -p "$WORK")
    find . -type d -printf "$copy/%p\0" | xargs -0 mkdir -p
    must cd "$copy"
    while paste_failing "$1" $number stub; do number=$((number + 1)) stub_faults=$((stub_faults + 1)); done
    must cd "$WORK/page"
}

# Puts back the saved files, and starts the given members.
rewind() {
    local member
    for member in m1 m2 m3; do if running $member; then kill -KILL "$(<$member.pid)"; fi; done
    for member in m1 m2 m3; do while running $member; do sleep 0.1; done; done
    must find "$WORK/page" -mindepth 1 ! -name 'm?.wal' -delete
    must cp -a --sparse=always "$WORK/saved/." .
    for member; do start "$member"; done
    [ $# != 3 ] || must healthy
}

# Fails steps of a block, each from the same state. No store may be lost, and the page's advice must work.
fail_among_members() {
    local number member kept numbers=({1..99}) members=()
    if [ -z "$LONG" ]; then
        [ "$1" = return-to-a-point-in-time-1 ] || return 0
        # `backup restore`, and the move that leaves m2 without a directory.
        numbers=(6 15)
    fi
    for member in m1 m2 m3; do if running $member; then members+=("$member"); fi; done
    must each stop
    must cp -a --sparse=always . "$WORK/saved"
    rewind "${members[@]}"

    for number in "${numbers[@]}"; do
        kept=$(stores)
        paste_failing "$1" "$number" real || { rewind "${members[@]}"; break; }
        echo "recovering from step $number of $1, $failed_step, after $SECONDS s"
        must [ -z "$(comm -23 <(echo "$kept") <(stores))" ]

        if is_restore "$1" && [[ $failed_step == @(start|healthy) ]]; then
            must each start
            must healthy
        else
            [ "$1" != upgrade-1 ] || must each start
            must source "$WORK/blocks/$1"
        fi
        check_state "$1"
        real_faults=$((real_faults + 1))
        rewind "${members[@]}"
    done
    rm -r "$WORK/saved"
}
