# shellcheck shell=sh disable=SC2154  # the variables of steps.sh
# Keeps the steps of steps.sh that have passed on a commit, so that a later run can skip them.
#
# A result counts for a commit only if the checkout was that commit when the run began, and no file has changed since.

# Prints nothing if a file differs from the commit, or git cannot tell.
find_commit() {
    if changes=$(git status --porcelain --untracked-files=normal 2>/dev/null) && [ -z "$changes" ]; then
        git rev-parse --verify --quiet HEAD || true
    fi
}

# The times show an edit that was undone, or a visit to another branch.
read_times() { git ls-files -z 2>/dev/null | xargs -0r stat -c %y 2>&1 | cksum; }

commit=$(find_commit) file_times=$(read_times)
kept=build/passed-steps/$commit
[ ! -d build/passed-steps ] || find build/passed-steps -mindepth 1 -maxdepth 1 -mtime +30 -exec rm -rf {} +

# kept_step NAME COMMAND...: like `step`. If $resumes is set, it shows the kept result instead, if there is one.
kept_step() {
    if [ -z "$commit" ]; then
        step "$@"
    elif [ -n "${resumes-}" ] && [ -e "$kept/$1.row" ]; then
        printf '\n== %s has already passed. Its output is in %s\n' "$1" "$kept/$1.log"
        cp "$kept/$1.log" "$steps"
        cat "$kept/$1.row" >>"$steps/table"
    else
        rm -f "$kept/$1.row"
        step "$@"
        [ "$(find_commit) $(read_times)" = "$commit $file_times" ] || : >"$steps/changed"
        if [ "$result" != FAILED ] && ! [ -e "$steps/changed" ]; then
            mkdir -p "$kept"
            cp "$steps/$1.log" "$kept"
            # Last and atomically, because the run may be killed at any time.
            sed -n "/^$1 /s/\$/  (earlier run)/p" "$steps/table" >"$kept/$1.new"
            mv "$kept/$1.new" "$kept/$1.row"
        fi
    fi
}

# Prints what the table of `finish` is about.
describe_checkout() {
    if [ -z "$commit" ]; then
        echo 'These results are not kept, because the checkout is not exactly a commit. See git status.'
    elif [ -e "$steps/changed" ]; then
        echo "These results are not all for commit $commit, because the checkout changed during the run."
    else
        echo "Results for commit $commit:"
    fi
}
