#!/usr/bin/env bash
# The cases of changes.rs that are about branches. The argument names one.
# shellcheck source=integration/suites/snapshots/site.sh
source "$(dirname "$0")/site.sh"

# Checks that the last `exits` printed exactly these lines.
printed() { printf '%s\n' "$@" | diff - "$OUTSIDE/out" >&2; }
# Checks a Python expression about `report`, the JSON that the last `exits` printed.
reported() {
    python3 -c 'import json, sys
report = json.load(sys.stdin)
assert eval(sys.argv[1]), (sys.argv[1], report)' "$1" <"$OUTSIDE/out"
}
has_names() { equals "$2" "$(find "$1" -mindepth 1 -maxdepth 1 -printf '%f\n' | sort | xargs)"; }

diff_prints_names_and_counts_and_JSON() {
    put .gitignore '*.o'
    new_branch try
    in_branch eval 'echo more >>a; put x.o built; mv sub/b c'
    exits 0 diff try --name-status
    printed $'M\ta' $'R\tsub/b\tc'
    exits 0 diff try --name-status --all --exclude a
    printed $'R\tsub/b\tc' $'A\tx.o'
    exits 0 diff try --stat -- a
    printed ' a | 1 +' ' 1 path changed, 1 insertion(+), 0 deletions(-)'
    exits 0 diff try
    has 'left out 1 path: x.o' "$err"
    exits 0 diff try --json
    reported 'report["changes"][0] == dict(status="modified", path="a", kind="file", added_lines=1, deleted_lines=0)'
    reported 'report["left_out"] == ["x.o"]'
    reported '[change["old_path"] for change in report["changes"] if "old_path" in change] == ["sub/b"]'

    new_branch bytes
    in_branch touch $'\xff\n'
    exits 0 diff bytes --name-status
    printed $'A\t\\xff\\n'
    exits 0 diff bytes --json
    reported 'report["changes"][0]["path"] == [255, 10]'
    exits 0 diff bytes --name-status -- $'\xff\n'
    printed $'A\t\\xff\\n'

    exits 1 diff unknown
    has unknown "$err"
    exits 1 diff unknown -- a
    has unknown "$err"
    exits 1 merge unknown
    has unknown "$err"
}

diff_prints_an_exact_patch_and_escapes_it_on_a_terminal() {
    local shown
    new_branch try
    # Longer than one part of the control protocol.
    printf 'a line of text\n%.0s' {1..50000} >"$OUTSIDE/long"
    in_branch eval 'cat >long' <"$OUTSIDE/long"
    in_branch put a $'\x1b[2J\xff\tone\r'
    cp -a . "$OUTSIDE/copy"
    nexus diff try >"$OUTSIDE/patch"
    git -C "$OUTSIDE/copy" apply "$OUTSIDE/patch"
    copy_branch "$OUTSIDE/expected"
    diff -r "$OUTSIDE/copy" "$OUTSIDE/expected"

    shown=$(script -qec "${PROGRAM@Q} diff try --no-pager -- a" /dev/null)
    # The progress line comes first, and has escape sequences of its own. So have the colours.
    shown=${shown#*diff --git}
    shown=$(sed -E 's/\x1b\[[0-9;]*m//g' <<<"$shown")
    has $'+\\x1b[2J\\xff\tone\\r' "$shown"
    [[ $shown != *$'\x1b'* ]]

    equals diff "$({ nexus diff try || echo $? >"$OUTSIDE/status"; } | head -c 4)"
    holds "$OUTSIDE/status" 141
}

a_PATH_of_a_merge_counts_from_the_current_directory_or_from_the_top() {
    local project=$PWD volume=()
    new_branch try
    in_branch touch sub/{1..7}
    (cd sub && exits 0 merge try 1)
    exits 0 merge try ./sub/../sub/2
    exits 0 merge try "$project/sub/3"
    has_names sub '1 2 3 b'
    refuses 'outside the directory' merge try ../elsewhere
    refuses 'outside the directory' merge try /etc
    (cd / && exits 0 merge try "$project/sub/4")
    # The parent of a tracked directory is in no volume, so a command there would pick any that is mounted.
    if is_tracked; then volume=(--mount "$private_volume"); fi
    (cd .. && exits 0 merge try project/sub/5 "${volume[@]}")
    (cd .. && exits 0 merge try sub/6 "${volume[@]}")
    has_names sub '1 2 3 4 5 6 b'
}

merge_lists_its_conflicts_and_exits_with_1() {
    local name
    for name in first second; do
        new_branch $name
        in_branch eval 'put a theirs; put new new'
    done
    exits 0 merge first --dry-run
    printed $'M\ta' $'A\tnew' 'would merge 2 changes from first'
    put a ours
    exits 1 merge first
    printed $'conflict\ta\tboth changed'
    exits 1 merge first --json
    reported 'report["merged"] is False and report["conflicts"][0]["kind"] == "both_changed"'
    has_names . 'a sub'

    exits 0 merge first --ours --json
    reported 'report["merged"] is True and [conflict["path"] for conflict in report["resolved"]] == ["a"]'
    holds a ours
    holds new new
    exits 0 merge second --theirs
    holds a theirs
    exits 0 merge second
    printed 'nothing to merge from second; --again repeats earlier merges'
}

"$1"
