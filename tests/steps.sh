# Shared by .ci/run and tests/real: shows which step is running and how long each one took, and records the checks that
# pass. A check is a step that gives a verdict. The other steps build or install something, and are never skipped.
#
#   STEP_TIMES       the file that gets a line for each finished step; none when it is not set
#   PASSED_CHECKS    the file that names the checks that have passed on TESTED_COMMIT; none when it is not set

STEP=
# The maximum number of parallel steps.
PARALLEL_MAX=3
# The directory for their output, created on first use.
PARALLEL_DIR=
# The names of those that have started.
PARALLEL_STARTED=()

# step NAME: ends the previous step, if any, and starts a new one.
step() {
    end_step
    STEP=$1
    STEP_BEGAN=$SECONDS
    echo
    echo "=== $STEP ($(date +%T))"
}

end_step() {
    [ -n "$STEP" ] || return 0
    took $((SECONDS - STEP_BEGAN)) "$STEP"
    STEP=
}

# took SECONDS NAME
took() {
    local line
    printf -v line '%3d:%02d  %s' $(($1 / 60)) $(($1 % 60)) "$2"
    echo "=== took $line"
    [ -z "${STEP_TIMES:-}" ] || echo "$line" >>"$STEP_TIMES"
}

# Prints the commit that is checked out. Fails if a file differs from it.
clean_commit() {
    local changes
    changes=$(git --no-optional-locks status --porcelain) && [ -z "$changes" ] && git rev-parse HEAD
}

# record_checks DIRECTORY KIND [--continue]: from now on, records the checks that pass on this commit in this kind of
# run. With --continue, the checks that earlier runs have recorded are skipped.
record_checks() {
    unset PASSED_CHECKS
    if ! TESTED_COMMIT=$(clean_commit); then
        [ -z "${3:-}" ] || { echo "cannot continue a run: commit or remove what 'git status' lists" >&2; exit 1; }
        echo "This run is not recorded for --continue, because the files differ from the commit."
        return
    fi
    mkdir -p "$1"
    export TESTED_COMMIT PASSED_CHECKS=$1/$TESTED_COMMIT-$2
    # A new run forgets the earlier ones. Otherwise a check that passed once would hide a later failure.
    [ -n "${3:-}" ] || rm -f "$PASSED_CHECKS"{,.seed,.started,.results}
    touch "$PASSED_CHECKS"{,.started}
}

# seed_of_run [SEED]: prints the seed, which may be `fresh` or empty. A continuation gets that of its first run, so
# that a failure does not vanish with its seed.
seed_of_run() {
    local seed=${1:-}
    [ "$seed" != fresh ] || seed=$((RANDOM << 15 | RANDOM))
    [ -n "${PASSED_CHECKS:-}" ] || { echo "$seed" && return; }
    [ -s "$PASSED_CHECKS.seed" ] || echo "$seed" >"$PASSED_CHECKS.seed"
    cat "$PASSED_CHECKS.seed"
}

# A check that is killed cannot record its failure. So each start is recorded, and one without a pass has failed.
record_start() {
    [ -z "${PASSED_CHECKS:-}" ] || echo "$1" >>"$PASSED_CHECKS.started"
}

# A check that passes only when it is repeated may have found a rare bug.
print_failed_checks() {
    comm -23 <(sort "$PASSED_CHECKS.started") <(sort "$PASSED_CHECKS") |
        sed 's/^/failed or was interrupted earlier on this commit: /'
}

# has_passed NAME: whether the check is recorded. If so, reports that it is skipped.
has_passed() {
    [ -n "${PASSED_CHECKS:-}" ] && grep -qxF -e "$1" "$PASSED_CHECKS" && echo "=== passed in an earlier run: $1"
}

# record_pass NAME: a check that ran while the files changed proves nothing about the commit.
record_pass() {
    [ -z "${PASSED_CHECKS:-}" ] || [ "$(clean_commit)" != "$TESTED_COMMIT" ] || echo "$1" >>"$PASSED_CHECKS"
}

# check NAME COMMAND...: runs a check. The command may be a function, which stops at its first failure.
check() {
    end_step
    ! has_passed "$1" || return 0
    step "$1"
    record_start "$1"
    # Descriptor 8 is the lock of .ci/in-kept-clone.
    "${@:2}" 8>&-
    record_pass "$1"
    end_step
}

# parallel_check NAME COMMAND...: starts a check in the background; for checks that mostly wait. Its output is printed
# in one piece when it ends. `end_parallel_checks` waits for all of them.
parallel_check() {
    ! has_passed "$1" || return 0
    [ -n "$PARALLEL_DIR" ] || PARALLEL_DIR=$(mktemp -d)
    while [ "$(jobs -pr | wc -l)" -ge "$PARALLEL_MAX" ]; do wait -n || true; done
    local number=${#PARALLEL_STARTED[@]}
    PARALLEL_STARTED+=("$1")
    record_start "$1"
    # Each step gets its own process group, so that `finish` can kill it with its children.
    set -m
    (
        trap - EXIT
        began=$SECONDS
        output=$PARALLEL_DIR/output-$number
        code=0
        "${@:2}" >"$output" 2>&1 8>&- || code=$?
        exec 9>"$PARALLEL_DIR/lock"
        flock 9
        echo
        echo "=== $1"
        cat "$output"
        took $((SECONDS - began)) "$1"
        if [ "$code" = 0 ]; then
            record_pass "$1"
            touch "$PARALLEL_DIR/passed-$number"
        fi
    ) </dev/null &
    set +m
}

end_parallel_checks() {
    local number code=0
    wait
    for number in "${!PARALLEL_STARTED[@]}"; do
        # A check that was killed, or that met a full disk, has left no verdict. So a pass needs proof.
        [ ! -e "$PARALLEL_DIR/passed-$number" ] || continue
        # Repeats the last lines, because a CI service may keep only the end of the output.
        tail -n 40 "$PARALLEL_DIR/output-$number" | cut -c-300 >&2 || true
        echo "=== FAILED: ${PARALLEL_STARTED[number]}" >&2
        code=1
    done
    [ $code = 0 ] || exit $code
}

finish() {
    local code=$? group
    for group in $(jobs -pr); do kill -- "-$group" 2>/dev/null || true; done
    [ -z "$PARALLEL_DIR" ] || rm -rf "$PARALLEL_DIR"
    # Names the step that failed, since its output may be long.
    if [ "$code" != 0 ] && [ -n "$STEP" ]; then
        echo "=== FAILED after $((SECONDS - STEP_BEGAN)) s: $STEP" >&2
    fi
    exit "$code"
}
trap finish EXIT
