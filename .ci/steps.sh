# Runs the steps of a check, in the foreground or as background jobs, and ends the output with a
# summary of the failures. To be sourced in the repository's root.

export CARGO_TERM_COLOR=never RUST_BACKTRACE=0
mkdir -p target
logs=$(mktemp -d "$PWD/target/ci-logs.XXXX")
job_pids=()

# select_stages ALL [STAGE]...: selects the given stages, or else all of them.
select_stages() {
    local stage
    for stage in "${@:2}"; do
        [[ " $1 " != *" $stage "* ]] || continue
        echo "usage: $0 [${1// /] [}]" >&2
        trap - EXIT && rm -r "$logs" && exit 2
    done
    stages=${*:2}
    stages=${stages:-$1}
}

# Whether any of the given stages is selected.
has_stage() {
    local stage
    for stage; do [[ " $stages " != *" $stage "* ]] || return 0; done
    return 1
}

elapsed() { echo "$((SECONDS / 60)) min $((SECONDS % 60)) s"; }

# The user and system time of this shell and of all processes that have been waited for.
cpu_time() {
    sed 's/.*) //' "/proc/$$/stat" |
        awk -v hz="$(getconf CLK_TCK)" '{ printf "%d s", ($12 + $13 + $14 + $15) / hz }'
}

# Prints each failed test in a log with its assertion, or else the compiler's errors, or else the
# end of the log.
failures_in() {
    awk '
        function flush() { if (test) printf "%s\n%s", test, text; test = ""; left = 0 }
        /^---- .* ----$/ { flush(); test = "test " $2; text = ""; left = 6; panics = 0; next }
        /^failures:$/ { flush() }
        /^(note: run with|$)/ { next }
        test && /panicked at/ && ++panics <= 3 { if (panics == 1) text = ""; left = 6 }
        !test && /^error(\[E[0-9]+\])?: / && !/(test|targets?) failed/ { left = 4 }
        !test && /^(FAILED |seed [0-9]+ failed|replay: |never reached: )/ { left = 1 }
        /^✖ failing tests:/ { node = 1 }
        node && /^test at / { left = 6 }
        left-- > 0 { if (test) text = text "    " $0 "\n"; else print }
        END { flush() }
    ' "$1" | grep -a . || tail -n 25 "$1"
}

# Runs a command. A failure is recorded, so that one run shows all failures.
step() {
    local log
    log=$(mktemp "$logs/step.XXXX")
    echo "--- [$(elapsed)] $*"
    # The command writes to a file, because a process that it leaves behind would keep a pipe open.
    (
        pid=$BASHPID
        tail -n +1 -f -s 0.1 --pid "$pid" "$log" &
        TIMEFORMAT='--- took %0R s; CPU: %0U s user, %0S s system'
        time "$@" >>"$log" 2>&1
    ) 2>&1 | cat && return
    { echo "--- FAILED: $*" && failures_in "$log"; } | cut -c1-400 >>"$logs/failures"
}

# start_job NICENESS COMMAND...: runs a command in the background. `finish_jobs` prints its output.
start_job() {
    set -m
    (
        set +m
        [ "$1" = 0 ] || renice -n "$1" -p "$BASHPID" >/dev/null
        "${@:2}"
        echo "--- [$(elapsed)] the job has finished"
    ) >"$logs/job.${#job_pids[@]}" 2>&1 </dev/null &
    job_pids+=($!)
    set +m
}

finish_jobs() {
    echo "--- [$(elapsed)] waiting for the background jobs"
    for job in "${!job_pids[@]}"; do
        wait "${job_pids[job]}" || echo "--- FAILED: a job exited with code $?" >>"$logs/failures"
        cat "$logs/job.$job"
    done
    job_pids=()
}

stop_if_failed() { [ ! -e "$logs/failures" ] || exit 1; }

summarize() {
    local status=$?
    for pid in "${job_pids[@]}"; do kill -- -"$pid" 2>/dev/null || true; done
    if [ "$status" != 0 ] || [ -e "$logs/failures" ]; then
        echo "--- failed after $(elapsed); total CPU: $(cpu_time); the logs are in $logs"
        cat "$logs/failures" 2>/dev/null || true
        exit 1
    fi
    rm -r "$logs"
    echo "--- passed in $(elapsed); total CPU: $(cpu_time)"
}
trap summarize EXIT
trap 'exit 1' INT TERM HUP
