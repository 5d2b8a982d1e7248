# shellcheck shell=sh
# For scripts that run several checks: `step NAME COMMAND...` runs one, and `finish` exits with a summary.
# After a failure, the summary ends with the commands that repeat what has failed.
summary=
repeats=
# tests/conftest.py writes the failed tests to this file, quoted for the shell.
failed_tests=$(mktemp)
trap 'rm -f "$failed_tests"' EXIT
trap 'exit 130' INT

record() {
    summary="$summary$(printf '%-18s %s' "$1" "$2")
"
}

step() {
    name=$1
    shift
    printf '\n== %s: %s\n' "$name" "$*"
    started=$(date +%s)
    : >"$failed_tests"
    if SERFMP_FAILED_TESTS=$failed_tests "$@"; then
        verdict=ok
    else
        verdict=FAILED
        repeats="$repeats$(command_to_repeat "$@")
"
    fi
    record "$name" "$(printf '%-6s %4d s' "$verdict" $(($(date +%s) - started)))"
}

command_to_repeat() {
    if [ -s "$failed_tests" ]; then
        case $1 in scripts/with*) printf '%s ' "$1" ;; esac
        printf 'scripts/test \\\n'
        sed 's/^/    /; $!s/$/ \\/' "$failed_tests"
    else
        for word in "$@"; do
            case $word in *' '*) printf "'%s' " "$word" ;; *) printf '%s ' "$word" ;; esac
        done
    fi
}

finish() {
    printf '\n== summary\n%s' "$summary"
    [ -n "$repeats" ] || exit 0
    printf '\n== to repeat what has failed\n%s' "$repeats"
    exit 1
}
