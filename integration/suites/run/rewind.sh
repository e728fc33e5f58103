#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about rewind, redo and the choice of a run. They use the functions of steps.sh.

# Runs a command that must find a conflict, and leave all files as they are.
changes_nothing() {
    local files
    files=$(work_tree)
    exits 1 nexus-fuse "$@" >/tmp/refusal
    has 'nothing was changed' "$(tail -1 /tmp/refusal)"
    diff <(echo "$files") <(work_tree)
}

rewind_and_redo_keep_the_owners_edits_or_change_nothing() {
    stepped_project
    step 'sed -i s/1/one/ lines; rm file'
    step 'sed -i s/3/three/ lines; rm old'
    sed -i s/9/mine/ lines
    step 'sed -i s/three/THREE/ lines; echo made >made'
    step 'sed -i s/THREE/III/ lines'
    fails 'no undo' nexus-fuse redo
    fails 'has no step 5' nexus-fuse rewind 5
    changes_nothing undo --step 2 --atomic
    has 'this undo is partial' "$(nexus-fuse undo --step 2 | tail -1)"
    nexus-fuse redo
    [ ! -e old ]

    # The undo of an earlier step stays, and that of a later one is no conflict.
    nexus-fuse undo --step 4 --atomic
    has 'steps 2 and 3 stay' "$(nexus-fuse undo --step 1 --atomic)"
    echo mine >made
    changes_nothing rewind 2
    echo made >made
    has 'would restore 3 paths' "$(nexus-fuse rewind 2 --dry-run)"
    has 'redo --run 1' "$(nexus-fuse rewind 2)"
    reads lines '1 2 3 4 5 6 7 8 mine'
    lists . .git .vscode docs file lines old
    steps_have 'it["undone"]' 'True True True True'
    has 'undone already' "$(nexus-fuse rewind 3)"

    step 'sed -i s/5/five/ lines'
    nexus-fuse stop box
    sed -i 's/3/drei/; s/7/also/' lines
    changes_nothing redo
    sed -i s/drei/3/ lines
    for _ in 1 2 3; do nexus-fuse redo; done
    reads lines 'one 2 III 4 five 6 also 8 mine'
    steps_have 'it["undone"]' 'False False False False False'
    nexus-fuse undo --atomic
    reads lines '1 2 3 4 5 6 also 8 mine'
}

a_redo_keeps_the_timeline() {
    stepped_project
    step 'sed -i s/1/one/ lines; rm old'
    local first last undo
    first=$(work_tree)
    step 'echo 21 >>docs/guide; mv docs manual; git add -A; git commit -qm all'
    step 'sed -i s/5/five/ lines; mkdir new; echo new >new/file'
    has '1 commit. See `nexus-fuse diff --run 1`, or `nexus-fuse undo --run 1 --atomic`' "$(nexus-fuse stop box 2>&1)"
    last=$(work_tree)
    for undo in undo 'undo --to 2' 'rewind 2' 'undo lines' 'undo --agent shell'; do
        eval "nexus-fuse $undo"
        nexus-fuse timeline
        nexus-fuse redo
        diff <(echo "$last") <(work_tree)
        [ "$(git log -1 --format=%s)" = all ]
        steps_have '(it["changes"]["files"], it["undone"])' '(2, False) (2, False) (2, False)'
        step_edits 1 '-1 +one'
    done
    has '1 commit' "$(nexus-fuse timeline --step 2)"
    nexus-fuse rewind 2
    diff <(echo "$first") <(work_tree)
    [ "$(git log -1 --format=%s)" = settings ]
    git fsck
    nexus-fuse undo --atomic
    diff <(echo "$before") <(work_tree)
    echo mine >>lines
    nexus-fuse redo
    reads lines 'one 2 3 4 5 6 7 8 9 mine'
    nexus-fuse rewind 1
    reads lines '1 2 3 4 5 6 7 8 9 mine'
}

a_redo_moves_no_git_branch_away_from_its_files() {
    stepped_project
    git add . && git commit -qm mine
    git branch other
    step 'echo agent >lines; git commit -qam agent'
    nexus-fuse stop box
    git switch -q other
    nexus-fuse rewind 1
    git switch -q -
    fails 'was undone on the git branch other' nexus-fuse redo
    git diff --exit-code HEAD
    git switch -q other
    nexus-fuse redo
    git switch -q -
    reads lines agent
}

names_and_texts() { grep -r . -- * | sort; find -- * | sort; }

replaced_directories_are_rewound() {
    local commands states=() number
    stepped_project
    put new/guide new
    put new/deep/file deep
    for commands in 'mv docs x; mv new docs; mv x new' 'mv docs aside; mv new docs' 'rm -r docs; mv aside docs' 'mv docs x; mkdir docs; mv x docs/in'; do
        states+=("$(names_and_texts)")
        step "$commands"
    done
    nexus-fuse stop box
    states+=("$(names_and_texts)")
    for number in 4 3 2 1; do
        nexus-fuse rewind $number
        diff <(echo "${states[number - 1]}") <(names_and_texts)
        nexus-fuse redo
        diff <(echo "${states[4]}") <(names_and_texts)
    done
}

a_later_build_blocks_no_rewind() {
    stepped_project
    printf '%s\n' /__pycache__ /main '*.o' >.gitignore
    step 'mkdir -p {.,src}/__pycache__; echo agent | tee {.,src}/__pycache__/file main main.o >lines'
    nexus-fuse stop box
    # Git does not ignore the second.
    echo mine | tee {.,src}/__pycache__/file main main.o
    changes_nothing rewind 1
    echo agent >src/__pycache__/file
    has 'build again' "$(nexus-fuse rewind 1)"
    seq 9 | cmp - lines
    holds __pycache__/file mine
    nexus-fuse redo
    echo agent >__pycache__/file
    nexus-fuse rewind 1
    put __pycache__/file mine
    has 'build again' "$(nexus-fuse redo)"
    holds lines agent
    steps_have 'it["undone"]' False
}

rewind_and_redo_cover_held_and_accepted_files() {
    stepped_project
    step 'echo one >.vscode/tasks.json'
    step 'echo two >.vscode/tasks.json; mkdir sub; echo two >sub/.envrc'
    step 'echo three >.vscode/tasks.json'
    nexus-fuse rewind 2
    in_box 'grep one .vscode/tasks.json; test ! -e sub'
    nexus-fuse redo
    in_box 'grep three .vscode/tasks.json; grep two sub/.envrc'
    [ ! -e sub/.envrc ]
    nexus-fuse stop box
    nexus-fuse accept
    nexus-fuse rewind 1
    diff <(echo "$before") <(work_tree)
    echo mine >.vscode/tasks.json
    changes_nothing redo
    rm .vscode/tasks.json
    nexus-fuse redo
    holds .vscode/tasks.json three
    holds sub/.envrc two
}

commands_find_their_run_or_say_why_not() {
    held_project
    nexus-fuse run --project . -- touch first
    nexus-fuse run --project . -- touch second
    fails 'rewind 1 --run 2' nexus-fuse undo --to 1
    nexus-fuse rewind 1 --run 1
    nexus-fuse redo
    [[ -e first && -e second ]]
    local dir=$PWD command
    mv "$dir" "$dir-moved"
    cd "$dir-moved/.vscode" || return
    for command in undo redo timeline diff accept; do fails "moved from $dir to $dir-moved" nexus-fuse "$command"; done
}

tracked_runs_come_before_the_mount_of_another_user() {
    held_project
    nexus-fuse run --project . -- touch made
    install -d -o 65534 /tmp/other /tmp/other/mount
    HOME=/tmp/other setpriv --reuid 65534 --regid 65534 --clear-groups \
        nexus-fuse mount --foreground --data /tmp/other/data /tmp/other/mount &>/tmp/other.log &
    local other=$!
    wait_until grep /tmp/other/mount /proc/self/mounts
    cd /
    has 'touch made' "$(nexus-fuse runs)"
    has 'restored 1 path' "$(nexus-fuse undo --run 1 --atomic)"
    kill "$other"
    wait "$other"
}

# Random steps, rewinds, undos and redos. Each must lead to the files as they were at an earlier time.
random_rewinds_and_redos_equal_their_copies() {
    stepped_project
    RANDOM=$SEED
    local number names=(lines old docs/guide docs/new manual/guide made) dirs=(docs manual) one other work
    local states=() live=() now at
    for number in $(seq 25); do
        states[number]=$(work_tree)
        live+=("$number")
        step "echo $number >>count"
        for _ in 1 2 3; do
            one=${names[RANDOM % 6]} other=${names[RANDOM % 6]}
            work=("echo $number >>$one" "sed -i 1i$number $one" "rm $one" "mv $one $other" "seq $number 50 >$one"
                "mv -T ${dirs[RANDOM % 2]} ${dirs[RANDOM % 2]}" "git add -A; git commit -qm $number")
            one=${work[RANDOM % 7]}
            echo "step $number: $one"
            in_box "$one" 2>/dev/null || true
        done
        now=$(work_tree)
        at=$((RANDOM % ${#live[@]}))
        case $((RANDOM % 6)) in
        0 | 1) nexus-fuse rewind "${live[at]}" ;;
        2) at=0 && nexus-fuse undo --atomic ;;
        *) continue ;;
        esac
        diff <(echo "${states[live[at]]}") <(work_tree)
        if ((RANDOM % 3 == 0)); then
            live=("${live[@]:0:at}")
        else
            nexus-fuse redo
            diff <(echo "$now") <(work_tree)
        fi
    done
    nexus-fuse stop box
    nexus-fuse undo --atomic
    diff <(echo "$before") <(work_tree)
    git fsck
}
