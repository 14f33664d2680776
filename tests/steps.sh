# Shared by .ci/run and tests/real: shows which step is running, and how long each one took.
#
#   STEP_TIMES    the file that gets a line for each finished step; none when it is not set

STEP=
# The maximum number of parallel steps.
PARALLEL_MAX=3
# The directory for their output, created on first use.
PARALLEL_DIR=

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

# parallel_step NAME COMMAND...: starts a step in the background; for steps that mostly wait. Its output is printed in
# one piece when it ends. `end_parallel_steps` waits for all of them.
parallel_step() {
    [ -n "$PARALLEL_DIR" ] || PARALLEL_DIR=$(mktemp -d)
    while [ "$(jobs -pr | wc -l)" -ge "$PARALLEL_MAX" ]; do wait -n || true; done
    # Each step gets its own process group, so that `finish` can kill it with its children.
    set -m
    (
        trap - EXIT
        began=$SECONDS
        output=$(mktemp -p "$PARALLEL_DIR")
        code=0
        "${@:2}" >"$output" 2>&1 || code=$?
        exec 9>"$PARALLEL_DIR/lock"
        flock 9
        echo
        echo "=== $1"
        cat "$output"
        took $((SECONDS - began)) "$1"
        [ "$code" = 0 ] || {
            tail -n 40 "$output" | cut -c-300
            echo "=== FAILED: $1"
        } >>"$PARALLEL_DIR/failed"
    ) </dev/null &
    set +m
}

end_parallel_steps() {
    [ -n "$PARALLEL_DIR" ] || return 0
    wait
    # Repeats the last lines of each failed step, because a CI service may keep only the end of the output.
    [ ! -e "$PARALLEL_DIR/failed" ] || { cat "$PARALLEL_DIR/failed" >&2; exit 1; }
}

finish() {
    local code=$? group
    for group in $(jobs -pr); do kill -- "-$group" 2>/dev/null || true; done
    [ -z "$PARALLEL_DIR" ] || rm -rf "$PARALLEL_DIR"
    # Names the step that failed, since its output may be long.
    [ "$code" = 0 ] || [ -z "$STEP" ] || echo "=== FAILED after $((SECONDS - STEP_BEGAN)) s: $STEP" >&2
    exit "$code"
}
trap finish EXIT
