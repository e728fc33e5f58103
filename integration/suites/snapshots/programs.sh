#!/usr/bin/env bash
# The cases of programs.rs. The argument names one.
# shellcheck source=integration/suites/snapshots/site.sh
source "$(dirname "$0")/site.sh"

commit() { git add --all && git commit --quiet --message change; }

# Writes a program, its library and a script in place. Each prints $1 after it has read a line. $2 may be `in_branch`.
build() {
    echo "const char *word(void) { return \"$1\"; }" | cc -shared -fPIC -x c -o "$OUTSIDE/libword.so" -
    cc -x c -o "$OUTSIDE/program" - -L"$OUTSIDE" -lword <<<"#include <stdio.h>
        const char *word(void);
        int main(void) { puts(\"ready\"); fflush(stdout); getchar(); printf(\"$1 %s\\n\", word()); }"
    "${@:2}" eval 'cat >libword.so' <"$OUTSIDE/libword.so"
    "${@:2}" eval 'cat >program; chmod 755 program' <"$OUTSIDE/program"
    "${@:2}" put script.sh $'echo ready\nread -r\necho '"$1"
}

# Runs a command while the program and the script wait, and checks that they go on to print $1.
while_running() {
    local program script to_program to_script
    mkfifo "$OUTSIDE"/{program,script}.in
    exec {program}< <(LD_LIBRARY_PATH=. exec ./program <"$OUTSIDE/program.in")
    exec {to_program}>"$OUTSIDE/program.in"
    exec {script}< <(exec bash script.sh <"$OUTSIDE/script.in")
    exec {to_script}>"$OUTSIDE/script.in"
    read -r -u "$program"
    read -r -u "$script"
    nexus "${@:2}" >/dev/null
    echo >&"$to_program"
    echo >&"$to_script"
    has "$1 $1, $1" "$(cat <&"$program"), $(cat <&"$script")"
    rm "$OUTSIDE"/{program,script}.in
}

running_programs_keep_their_code() {
    build old
    prepare_way_back before
    new_branch fix
    build new in_branch
    while_running old merge fix
    while_running new "${way_back[@]}"
    has "old old" "$(LD_LIBRARY_PATH=. ./program </dev/null)"
}

an_edit_follows_a_rename_that_git_made() {
    seq 100 >util
    git init --quiet
    commit
    git switch --quiet --create renamed
    git mv util sub/helpers
    seq 101 140 >>sub/helpers
    commit
    git switch --quiet main
    new_branch fix
    git merge --quiet renamed
    in_branch sed -i 's/^50$/fixed/' util
    exits 0 merge fix
    grep -qx fixed sub/helpers
    grep -qx 140 sub/helpers
    [ ! -e util ]
}

a_merge_leaves_out_what_git_would() {
    local name names=(above excluded global tracked.log build/tracked build/other kept)
    for name in "${names[@]}"; do put "sub/$name" real; done
    git init --quiet
    printf '%s\n' /sub/above '*.log' build/ '!kept' >.gitignore
    printf '%s\n' excluded kept >.git/info/exclude
    put "$HOME/.config/git/ignore" global
    git add --force sub/tracked.log sub/build/tracked
    new_branch fix sub
    echo test | in_branch tee "${names[@]}" >/dev/null
    exits 0 diff fix --name-status
    has "(M build/tracked M kept M tracked.log)" "($(xargs <<<"$out"))"
    exits 0 merge fix
    has "left out 4 paths: above, build/other, excluded, global" "$err"
    has "real real real test test real test" "$(cd sub
    cat "${names[@]}" | xargs)"

    put "$OUTSIDE/rules" b
    git config core.excludesFile "$OUTSIDE/rules"
    in_branch put b test
    exits 0 merge fix
    holds sub/b two
    holds sub/global test
}

a_conflict_shows_its_lines_and_can_be_marked() {
    seq 9 >list
    new_branch fix
    sed -i 's/2/mine/' list
    put added mine
    rm sub/b
    in_branch sed -i 's/2/yours/; s/9/nine/' list
    in_branch put added yours
    in_branch put sub/b edited
    exits 1 merge fix
    has $'list:2:\n  <<<<<<< ours\n  mine\n  =======\n  yours\n  >>>>>>> theirs' "$err"
    exits 1 merge fix --markers
    has "1 conflict; nothing was changed" "$err"
    holds added mine
    exits 1 merge fix --markers --ours
    has $'marked\tadded\nmarked\tlist' "$out"
    holds list "1 <<<<<<< ours mine ======= yours >>>>>>> theirs 3 4 5 6 7 8 nine"
    holds added "<<<<<<< ours mine ======= yours >>>>>>> theirs"
    exits 0 merge fix --markers
    has "nothing to merge" "$out"
    exits 1 merge fix --markers --again
    has "nothing was changed" "$err"
}

a_merge_that_discards_can_be_undone() {
    new_branch fix
    in_branch put new theirs
    exits 0 merge fix
    [ ! -e .snapshots ]
    in_branch rm new
    exits 0 merge fix
    if is_tracked; then # Difference: The way back
        [[ $out$err =~ undo\ --run\ ([0-9]+) ]]
        equals theirs "$(nexus show --run "${BASH_REMATCH[1]}" new)"
    else
        [[ $err =~ for\ a\ day.*(before-merge-[0-9A-Z-]+) ]]
        holds ".snapshots/${BASH_REMATCH[1]}/new" theirs
    fi
    put a ours
    in_branch put a theirs
    in_branch put added theirs
    exits 0 merge fix --theirs
    holds a theirs
    if is_tracked; then # Difference: The way back
        [[ $out$err =~ undo\ --run\ ([0-9]+) ]]
        exits 0 undo --run "${BASH_REMATCH[1]}"
    else
        [[ $out =~ snapshot\ restore\ (before-merge-[0-9A-Z-]+) ]]
        exits 0 snapshot restore "${BASH_REMATCH[1]}"
    fi
    holds a ours
    exits 1 branch rm --if-merged fix
}

branch_rm_names_unmerged_work() {
    echo '*.o' >.gitignore
    git init --quiet
    commit
    new_branch fix
    in_branch put a changed
    in_branch put a.o built
    in_branch commit
    exits 1 branch rm fix --if-merged
    has "has 1 unmerged change: a" "$err"
    has .git/refs/heads/main "$err"
    in_branch holds a changed
    exits 0 merge fix
    exits 1 branch rm fix --if-merged
    has "unmerged commits" "$err"
    commit
    copy_branch "$OUTSIDE/copy"
    git pull --quiet --no-rebase --no-edit "$OUTSIDE/copy" main
    git commit --quiet --allow-empty --message later
    git gc --quiet
    exits 0 branch rm fix --if-merged
    has "1 ignored path of branch fix: a.o" "$err"

    new_branch fix
    in_branch put a stashed
    in_branch git stash --quiet
    in_branch put new lost
    exits 0 branch rm fix
    has "dropped 1 unmerged change of branch fix: new" "$err"
    has .git/refs/stash "$err"
}

# Difference: The way back
a_restore_has_a_dry_run_and_names_its_directory() {
    nexus snapshot create sub good >/dev/null
    put sub/today notes
    rm sub/b
    mv sub aside
    exits 0 snapshot restore good --dry-run
    has $'A\tb\nD\ttoday\nwould restore good with 2 changes in '"$PWD/aside" "$out"
    [ -e aside/today ]
    [ "$(ls aside/.snapshots)" = good ]
    exits 0 snapshot restore good
    has "with 2 changes in $PWD/aside;" "$out"
    rm -r aside
    exits 0 snapshot restore good --dry-run
    has $'A\tb' "$out"
    [ ! -e aside ]
    [ ! -e sub ]
}

a_patch_carries_binary_files_and_names_the_rest() {
    head -c 3000 /dev/zero >changed
    printf '\0gone' >gone
    cp -a . "$OUTSIDE/copy"
    git init --quiet "$OUTSIDE/copy"
    new_branch fix
    in_branch eval 'head -c 1100000 /dev/urandom >"an image"; echo more >>changed; rm gone'
    in_branch eval 'mkdir empty; mkfifo pipe; chmod 600 a'
    nexus diff fix >"$OUTSIDE/patch" 2>"$OUTSIDE/err"
    err=$(cat "$OUTSIDE/err")
    has "(empty directory): empty" "$err"
    has "(special file): pipe" "$err"
    has "attributes): a" "$err"
    git -C "$OUTSIDE/copy" apply "$OUTSIDE/patch"
    copy_branch "$OUTSIDE/expected"
    diff -r -x .git -x empty -x pipe "$OUTSIDE/copy" "$OUTSIDE/expected"
    git -C "$OUTSIDE/copy" apply --reverse "$OUTSIDE/patch"
    diff -r -x .git "$OUTSIDE/copy" .
}

# Difference: The way back
a_client_of_a_server_can_mark_and_preview() {
    local mount=$PWD
    nexus user add root --level admin >/dev/null
    nexus grant root editor .. >/dev/null
    (umask 077; nexus token create user:root >"$OUTSIDE/token")
    nexus snapshot create . before >/dev/null
    git init --quiet
    put "$HOME/.config/git/ignore" secret
    new_branch fix
    put a ours
    in_branch put a theirs
    in_branch put secret test
    in_branch truncate --size 1 binary
    cd "$OUTSIDE"
    export NEXUS_SERVER=$SERVER NEXUS_TOKEN_FILE=$OUTSIDE/token
    exits 0 diff fix
    has "GIT binary patch" "$out"
    has "left out 1 path: secret" "$err"
    exits 1 branch rm fix --if-merged
    has "2 unmerged changes: a, binary" "$err"
    exits 1 merge fix --markers
    has before-merge- "$out"
    holds "$mount/a" "<<<<<<< ours ours ======= theirs >>>>>>> theirs"
    exits 0 snapshot restore before --dry-run
    has $'D\tbinary' "$out"
    has " in /project" "$out"
    exits 0 branch rm fix --if-merged
}

"$1"
