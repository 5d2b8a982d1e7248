# shellcheck shell=sh
# For scripts that run several checks: `step NAME COMMAND...` runs one, and `finish` exits with a table of all.
# After a failure, the table is followed by the commands that repeat what failed.
#
# Counts and skips are read from the output, because some steps run the pytest of another release or system.
export PY_COLORS=0
steps=$(mktemp -d)
trap 'rm -rf "$steps"' EXIT
trap 'exit 130' INT
all_started=$(date +%s)

# Reports that a check cannot run here, in the form that pytest uses.
skip() { printf 'SKIPPED [1] %s\n1 skipped in 0s\n' "$*"; }

# count OUTCOME LOG...: adds up the closing lines of pytest.
count() {
    outcome=$1
    shift
    grep -ahE '^[0-9]+ (passed|failed|skipped|error).* in [0-9.]+s' "$@" | grep -oE "[0-9]+ ($outcome)" |
        awk '{ sum += $1 } END { print sum + 0 }'
}

# Prints the skips of a step that no line of the file $expected_skips allows. Without that file, all are allowed.
unexpected_skips() {
    [ -n "${expected_skips-}" ] || return 0
    grep '^[^#]' "$expected_skips" >"$steps/$1.allowed" || true
    grep -a '^SKIPPED \[' "$steps/$1.log" | tr -d '\r' | sed "s/^/$1: /" | grep -avEf "$steps/$1.allowed" ||
        [ $? -eq 1 ] || echo "$1: the file has an invalid expression"
}

row() { printf '%-19s %-7s %6s %7s %7s %8s\n' "$@"; }
since() { awk -v s=$(($(date +%s) - $1)) 'BEGIN { printf "%d:%02d", s / 60, s % 60 }'; }

step() {
    name=$1 log=$steps/$1.log started=$(date +%s) result=ok
    shift
    printf '\n== %s\n' "$name"
    rm -f "$log.ok"
    {
        # The plugin writes the failed tests to this file, quoted for the shell.
        export PYTEST_PLUGINS=scripts.checks.step_plugin SERFMP_FAILED_TESTS="$log.failed"
        # Pytest exits with 5 if it has no test to run.
        if "$@" 2>&1 || { [ $? -eq 5 ] && [ -n "${allows_no_tests-}" ]; }; then : >"$log.ok"; fi
    } | tee "$log"
    if [ -n "$(unexpected_skips "$name" | tee -a "$steps/skips")" ] || ! [ -e "$log.ok" ]; then
        result=FAILED
        command_to_repeat "$@" >>"$steps/repeats"
    elif grep -aq '^FLAKY ' "$log"; then
        result=flaky
    elif [ "$(count passed "$log")" = 0 ] && [ "$(count skipped "$log")" != 0 ]; then
        result=skipped
    fi
    row "$name" $result "$(since "$started")" \
        "$(count passed "$log")" "$(count 'failed|error' "$log")" "$(count skipped "$log")" >>"$steps/table"
}

command_to_repeat() {
    # Under Wine, winpython runs pytest itself, and scripts/test would repeat its tests on Linux.
    if [ -s "$log.failed" ] && [ "${2-}" != winpython ]; then
        case $1 in scripts/with*) printf '%s ' "$1" ;; esac
        printf '%s\n' "scripts/test -m '' \\"
        sed 's/^/    /; $!s/$/ \\/' "$log.failed"
    else
        for word in "$@"; do
            case $word in *' '*) printf "'%s' " "$word" ;; *) printf '%s ' "$word" ;; esac
        done
        echo
    fi
}

# Adds up the lines that cpu_times.py has printed.
print_cpu_times() {
    grep -ah '^CPU seconds: ' "$steps"/*.log | tr ' ' '\n' |
        awk -F = 'NF == 2 { sums[$1] += $2; sums["total"] += $2 } END { for (one in sums) print sums[one], one }' |
        LC_ALL=C sort -rn | awk '
            NR == 1 { printf "\nCPU seconds of the tests, by directory:" }
            { printf "%s%6.0f %-19s", NR % 3 == 1 ? "\n" : "", $1, $2 }
            END { if (NR) print "" }'
}

# finish [LINE]: the line is printed last, if all steps have passed. $title is printed above the table.
finish() {
    print_cpu_times
    echo
    [ -z "${title-}" ] || echo "$title"
    row step result time passed failed skipped
    cat "$steps/table"
    [ -e "$steps/repeats" ] && result=FAILED || result=ok
    row total $result "$(since "$all_started")" \
        "$(count passed "$steps"/*.log)" "$(count 'failed|error' "$steps"/*.log)" "$(count skipped "$steps"/*.log)"
    [ ! -s "$steps/skips" ] || printf '\nUnexpected skips (see %s):\n%s\n' "$expected_skips" "$(cat "$steps/skips")"
    flaky=$(grep -ah '^FLAKY ' "$steps"/*.log | tr -d '\r' | sed 's/^FLAKY /    /' | sort -u)
    [ -z "$flaky" ] || printf '\nThese tests failed, and then passed twice alone. Find the cause of each:\n%s\n' "$flaky"
    if [ $result = FAILED ]; then
        printf '\nTo repeat what failed:\n%s\n' "$(cat "$steps/repeats")"
        exit 1
    fi
    [ $# -eq 0 ] || printf '\n%s\n' "$1"
    exit 0
}
