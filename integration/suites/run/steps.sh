#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about a run's timeline. Each runs in a volume and in a tracked directory.

# Enters a repository with some files, notes their state in $before, and starts the sandbox `box` with this pause and these flags.
stepped_project() {
    held_project
    seq 9 >lines
    put docs/guide "$(seq 20)"
    put old 'old text'
    before=$(work_tree)
    if [ -n "${zone_mode-}" ]; then
        cd / && invitation=$(nexus-fuse share "$(held_dir)" --mode "$zone_mode") && cd "$(held_dir)" || return
    fi
    NEXUS_STEP_PAUSE=${1-0} nexus-fuse run --preset shell "${@:2}" --detach box
}

work_tree() { fingerprint | grep -v '\./\.git/'; }
in_box() { nexus-fuse exec box -- bash -ec "$1"; }
step() { nexus-fuse checkpoint box >/dev/null && in_box "$1"; }
reads() { has "($2)" "($(xargs <"$1"))"; }
step_edits() { has "($2)" "($(nexus-fuse diff --step "$1" -- lines | grep -E '^[-+]\w' | xargs))"; }

# Compares $2 with a Python expression for each step of the timeline.
steps_have() {
    has "($2)" "($(nexus-fuse timeline --json | python3 -c "import json, sys; print(*($1 for it in json.load(sys.stdin)['steps']))"))"
}

a_step_is_shown_and_undone_alone() {
    stepped_project
    step 'sed -i s/1/one/ lines; echo first >made'
    sed -i s/9/mine/ lines
    step true
    sed -i s/7/also/ lines
    # The shell becomes rm, under the same process id.
    in_box 'sed -i s/3/three/ lines; echo second >>made; exec rm old'
    step 'sed -i s/5/five/ lines'
    steps_have 'it["changes"]["files"]' '2 3 1'
    steps_have '",".join(it["programs"])' 'sed,bash sed,bash,rm sed'
    nexus-fuse timeline --step 2 | grep -E 'deleted +old +\+0 -1 +rm$'
    step_edits 1 '-1 +one'
    step_edits 2 '-3 +three'
    fails 'has no step 4' nexus-fuse undo --step 4

    has 'would restore 3 paths from step 2' "$(nexus-fuse undo --step 2 --dry-run)"
    [ ! -e old ]
    nexus-fuse undo --step 2
    reads lines 'one 2 3 4 five 6 also 8 mine'
    has 'first old text' "$(in_box 'cat made old' | xargs)"
    has 'nothing to restore' "$(nexus-fuse undo --step 2)"
    steps_have 'it["undone"]' 'False True False'
    step_edits 2 '-3 +three'
    step_edits 3 '-5 +five'

    step 'sed -i s/five/FIVE/ lines'
    nexus-fuse stop box
    has 'left alone 1 path' "$(nexus-fuse undo --step 3)"
    reads lines 'one 2 3 4 FIVE 6 also 8 mine'
    nexus-fuse undo --step 4
    nexus-fuse undo --step 3
    sed -i s/4/late/ lines
    # A conflict must not bring back a step that has been undone.
    sed -i s/one/uno/ lines
    has 'left alone 1 path' "$(nexus-fuse undo lines)"
    reads lines 'uno 2 3 late 5 6 also 8 mine'
    sed -i s/uno/one/ lines
    lacks 'left alone' "$(nexus-fuse undo)"
    reads lines '1 2 3 late 5 6 also 8 mine'
    seq 9 >lines
    diff <(echo "$before") <(work_tree)
}

steps_are_undone_across_renames_commits_and_held_changes() {
    stepped_project
    step 'sed -i s/^2$/two/ docs/guide; mv lines moved'
    step 'mv docs manual'
    step 'echo more >>moved; echo new >manual/new'
    steps_have 'it["changes"]["files"]' '2 1 2'
    lacks 'left alone' "$(nexus-fuse undo --step 1)"
    reads lines '1 2 3 4 5 6 7 8 9 more'
    seq 20 | cmp - manual/guide
    lacks 'left alone' "$(nexus-fuse undo --step 2)"
    lists docs guide new

    step 'echo a >a; git add a; git commit -qm a; echo one >.vscode/tasks.json; echo one >.git/hooks/pre-push'
    step 'echo b >b; git add b; git commit -qm b; echo two >.vscode/tasks.json'
    has $'-one\n+two' "$(nexus-fuse diff --step 5)"
    lacks pre-push "$(nexus-fuse diff --step 5)"
    nexus-fuse timeline --step 5 | grep -E 'tasks.json .* bash$'
    said=$(nexus-fuse undo --step 4)
    has tasks.json "${said#*left alone}"
    has refs/heads/main "${said#*left alone}"
    has 'commit what has been undone' "$said"
    lacks --force "$(nexus-fuse undo --step 4 --dry-run .git/refs)"
    in_box 'test ! -e a; test ! -e .git/hooks/pre-push; grep two .vscode/tasks.json'
    git fsck
    nexus-fuse undo --step 5
    in_box 'grep one .vscode/tasks.json'
    [ "$(git log -1 --format=%s)" = a ]
    nexus-fuse stop box
    lacks 'left alone' "$(nexus-fuse undo)"
    [ "$(git log -1 --format=%s)" = settings ]
    git fsck
    git diff --cached --exit-code
    diff <(echo "$before") <(work_tree)
}

pauses_begin_steps_and_leave_the_numbers_of_checkpoints() {
    stepped_project 0.2
    # Each command makes one change, so that no load can split it. A step is listed only once it has one.
    in_box 'rm old'
    wait_until nexus-fuse timeline --step 2
    steps_have 'it["cause"]' start
    in_box 'rm lines'
    wait_until nexus-fuse timeline --step 3
    [ "$(nexus-fuse checkpoint box)" = 1 ]
    in_box 'rm docs/guide'
    wait_until nexus-fuse timeline --step 4
    in_box 'rm file'
    steps_have 'it["cause"]' 'start pause checkpoint pause'
    [ "$(nexus-fuse diff --since 1 --name-status | xargs)" = 'D docs/guide D file' ]
    [ "$(nexus-fuse checkpoint box --label $'a\n\e[2Jb')" = 2 ]
    has '"a \x1b[2Jb" (checkpoint 2)' "$(nexus-fuse timeline)"
    nexus-fuse undo --to 1
    lists . .git .vscode docs file
    nexus-fuse stop box
    nexus-fuse undo --step 2
    lists . .git .vscode docs file lines
    if [ -n "${daemon-}" ]; then lacks step- "$(nexus-fuse snapshot ls)"; fi
}

hunks_are_chosen_and_diffs_suit_a_terminal() {
    stepped_project
    chmod 751 lines
    step 'sed -i "s/1/one/; s/3/three/; s/5/five/" lines; mkdir new; touch new/{a,b}; rm old'
    nexus-fuse stop box
    sed -i s/9/mine/ lines
    has '> three' "$(nexus-fuse diff --step 1 --tool 'diff -r')"
    fails 'has failed' nexus-fuse diff --tool no-such-tool
    on_terminal() { TERM=xterm PAGER='sed s/^/paged:/' command script -qec "stty rows $1; $2" /dev/null </dev/null; }
    has $'paged:\e[32m+three' "$(on_terminal 5 'nexus-fuse diff')"
    has $'\n\e[32m+three' "$(on_terminal 99 'nexus-fuse diff')"
    has $'\n+three' "$(on_terminal 5 'NO_COLOR=1 nexus-fuse diff --no-pager')"
    lacks $'\e' "$(nexus-fuse diff)"

    fails 'nothing was undone' nexus-fuse undo -p <<<y
    printf '%s\n' n what y n y n | nexus-fuse undo -p
    reads lines 'one 2 3 4 five 6 7 8 mine'
    [ "$(stat -c %a lines)" = 751 ]
    lists . .git .vscode docs file lines
    # shellcheck disable=SC2094 # The file changes once the question has been asked.
    { wait_until grep Undo /tmp/asked && sed -i s/7/also/ lines && echo a; } | exits 1 nexus-fuse undo -p lines &>/tmp/asked
    has 'has changed since' "$(cat /tmp/asked)"
    has '(2/2)' "$(printf '%s\n' y q | nexus-fuse undo -p --step 1)"
    reads lines '1 2 3 4 five 6 also 8 mine'
    lacks 'left alone' "$(nexus-fuse undo)"
    reads lines '1 2 3 4 5 6 also 8 mine'
    holds old 'old text'
}

steps_apply_to_accepted_files() {
    stepped_project
    step 'mkdir -p web/.vscode; seq 9 >web/.vscode/tasks.json; echo passing >.envrc'
    step 'sed -i s/1/one/ web/.vscode/tasks.json'
    step 'sed -i s/5/five/ web/.vscode/tasks.json; rm .envrc'
    nexus-fuse stop box
    nexus-fuse accept
    sed -i s/9/mine/ web/.vscode/tasks.json
    nexus-fuse undo --atomic --step 2
    reads web/.vscode/tasks.json '1 2 3 4 five 6 7 8 mine'
    lacks -one "$(nexus-fuse diff --step 3)"
    nexus-fuse redo
    nexus-fuse undo --atomic --step 3
    reads web/.vscode/tasks.json 'one 2 3 4 5 6 7 8 mine'
    holds .envrc passing
    sed -i s/mine/9/ web/.vscode/tasks.json
    nexus-fuse rewind 1
    diff <(echo "$before") <(work_tree)
}

make_after_an_undo_equals_a_clean_build() {
    held_project
    put .gitignore ignored
    mkdir ignored
    printf 'plain $(addprefix ignored/,out): file\n\tcp file $@\n' >Makefile
    make -s plain ignored/out
    local part
    for part in --to=0 --step=1; do
        touch -d '1 minute ago' plain ignored/out
        put file "for $part"
        inside --project . <<<'make -s plain ignored/out'
        nexus-fuse undo "$part"
        make -s plain ignored/out
        cmp file plain
        cmp file ignored/out
    done
}

a_worktree_is_a_project_and_stays_whole_once_used() {
    held_project
    holding <<'END'
for name in committed edited unused; do git worktree add -q .claude/worktrees/$name; done
put .claude/worktrees/edited/file work
put .claude/worktrees/edited/.claude/settings.json evil
put file bad
END
    has '1 held' "$said"
    holds .claude/worktrees/edited/file work
    [ ! -e .claude/worktrees/edited/.claude/settings.json ]
    git -C .claude/worktrees/committed commit -q --allow-empty -m mine
    put .claude/worktrees/edited/new mine
    local name
    for name in committed edited; do
        has 'stays whole' "$(nexus-fuse undo --run 1)"
        [ "$(git -C .claude/worktrees/$name rev-parse --abbrev-ref HEAD)" = $name ]
        holds .claude/worktrees/$name/.vscode/settings.json mine
    done
    lists .claude/worktrees committed edited
    git diff --exit-code
    git fsck
}

a_committed_held_file_is_not_reverted() {
    held_project
    put .claude/old.md old
    git add -A
    git commit -qm skill
    holding <<<'put .claude/old.md new; put ".claude/a b.md" new; git add -A; git commit -qm skills'
    has "accept --run 1 '.claude/a b.md' .claude/old.md" "$said"
    nexus-fuse undo --atomic
    [ -z "$(git status --porcelain)" ]
    nexus-fuse redo
    holding <<<'holds .claude/old.md old; put file run; git commit -qam run'
    holding <<<'put file later; git commit -qam later'
    nexus-fuse rewind 1
    put file owner
    git commit -qam owner
    [ "$(git diff --name-only HEAD~2)" = file ]
    put .claude/old.md mine
    put file stashed
    git stash -q
    holds .claude/old.md mine
    put .claude/old.md old
    nexus-fuse accept --run 1 .claude/old.md
    nexus-fuse accept --discard
    holds .claude/old.md new
    lacks 'S ' "$(git ls-files -v)"
}

tracked_a_step_is_one_prompt_and_overlap_is_reported() {
    held_project
    inside --preset gemini <<'END'
prompt() { echo "{\"prompt\": \"$1\", \"session_id\": \"${2-a}\"}" | /dev/nexus-prompt; }
prompt one; touch first
prompt '<task-notification>'; touch second
prompt two; touch third
{ wait_until test -e fourth; touch late; } &
prompt three; touch fourth
wait
prompt four b; touch fifth
END
    steps_have 'it["changes"]["files"]' '2 1 2 1'
    has 'another conversation' "$(nexus-fuse timeline 2>&1)"
    lacks overlap "$(nexus-fuse undo --step 1 2>&1)"
    said=$(nexus-fuse undo --step 2 2>&1)
    has 'overlap in step 3' "${said%%restored*}"
    has 'before its prompt changed files in it (touch)' "$said"
}

tracked_a_log_does_not_prevent_steps() {
    stepped_project 0.5
    in_box 'while sleep 0.05; do echo line; done >server.log 2>&1 & rm old'
    wait_until nexus-fuse timeline --step 2
    nexus-fuse stop box
}

a_step_is_not_undone_twice() {
    stepped_project
    step 'echo made >made; rm old'
    nexus-fuse undo --step 1
    step 'echo made >made'
    rm old
    has 'undone already' "$(nexus-fuse undo --step 1)"
    [[ -e made && ! -e old ]]
    nexus-fuse undo --step 1 old
    holds old 'old text'
    # The last step goes on after its undo.
    nexus-fuse undo --step 2
    in_box 'rm lines'
    nexus-fuse undo --step 2
    nexus-fuse stop box
    diff <(echo "$before") <(work_tree)
}

a_step_follows_a_file_that_was_renamed_and_replaced() {
    stepped_project
    step 'sed -i s/1/one/ lines'
    step 'sed -i s/5/five/ lines'
    step 'mv lines moved; sed -i s/five/FIVE/ moved'
    lacks 'left alone' "$(nexus-fuse undo --step 1)"
    reads moved '1 2 3 4 FIVE 6 7 8 9'
    said=$(nexus-fuse undo --step 2)
    has 'left alone 1 path' "$said"
    reads moved '1 2 3 4 FIVE 6 7 8 9'
    [[ $said =~ --force\ ([^\`]+) ]]
    nexus-fuse undo --step 2 --force "${BASH_REMATCH[1]}"
    grep -qsx 5 lines moved
    nexus-fuse stop box
    nexus-fuse undo
    diff <(echo "$before") <(work_tree)
}

a_step_is_forced_by_the_path_that_its_conflict_names() {
    stepped_project
    step 'sed -i s/5/five/ lines'
    step 'mv lines moved; echo other >moved'
    [[ $(nexus-fuse undo --step 1) =~ --force\ ([^\`]+) ]]
    nexus-fuse undo --step 1 --force "${BASH_REMATCH[1]}"
    grep -qsx 5 lines moved
    nexus-fuse stop box
}

declined_hunks_outlast_a_rename() {
    stepped_project
    step 'sed -i "s/1/one/; s/5/five/" lines'
    nexus-fuse stop box
    # shellcheck disable=SC2094 # The file moves once the question has been asked.
    { wait_until grep Undo /tmp/asked && mv lines moved && echo $'y\nn'; } | exits 1 nexus-fuse undo -p &>/tmp/asked
    has 'has changed since' "$(cat /tmp/asked)"
    nexus-fuse undo -p <<<$'y\nn'
    reads moved '1 2 3 4 five 6 7 8 9'
}

only_what_was_shown_and_chosen_is_undone() {
    stepped_project
    step 'mv docs manual; echo work >>manual/guide; echo new >manual/new; sed -i.bak s/2/two/ lines'
    step 'mv old old~; cp old~ old'
    nexus-fuse stop box
    nexus-fuse undo -p --step 2 <<<$'y\ny'
    steps_have 'it["undone"]' 'False True'
    said=$(nexus-fuse undo -p --step 1 <<<$'n\nn\ny')
    for text in "from $PWD/manual" /guide /new; do has "$text" "${said%%Undo all*}"; done
    lists . .git .vscode file lines manual old
    has '+work' "$(nexus-fuse undo -p manual/guide <<<y)"
    seq 20 | cmp - manual/guide
    if [ -n "${daemon-}" ]; then has 'what is left' "$(nexus-fuse diff --stat 2>&1)"; fi
    nexus-fuse run --project . -- true
    has 'timeline --run 1' "$(nexus-fuse timeline 2>&1)"
    nexus-fuse undo --run 1
    diff <(echo "$before") <(work_tree)

    # A database goes back only with its journal.
    inside --project . <<<'put app.db new; put app.db-wal new'
    nexus-fuse undo -p <<<$'y\nn' || true
    holds app.db-wal new
}

a_branch_keeps_showing_what_was_accepted() {
    held_project
    holding --branch try --frozen <<<'put .vscode/settings.json one; git commit -qam one'
    nexus-fuse accept --run 1
    holding --branch try <<<'holds .vscode/settings.json one; git diff --exit-code'
    lacks ' held' "$said"
    holding --branch try <<<'put .vscode/settings.json two'
    nexus-fuse accept --run 3
    holds .vscode/settings.json two
    holding --branch try <<<'holds .vscode/settings.json two'
    nexus-fuse branch rm try
    git checkout .vscode
    holding --branch try <<<'holds .vscode/settings.json mine'
}

a_change_that_is_only_staged_is_unmerged() {
    held_project
    inside --project . --branch try <<<'put file staged; git add file; git show HEAD:file >file'
    fails .git/index nexus-fuse branch rm try --if-merged
    inside --project . --branch try <<<'git checkout file; ln -s file link; git add link'
    nexus-fuse merge try
    nexus-fuse branch rm try --if-merged

    truncate -s 9M large
    inside --project . --branch large <<<'echo staged >>large; git add large; truncate -s 9M large'
    fails .git/index nexus-fuse branch rm large --if-merged
}

a_tool_compares_a_branch() {
    held_project
    inside --project . --branch attempt <<<'put file changed'
    has '> changed' "$(nexus-fuse diff attempt --tool 'diff -r')"
}

tracked_steps_are_undone_and_brought_back_repeatedly() {
    stepped_project
    step 'sed -i s/1/one/ lines; rm old; git add lines; git commit -qm lines'
    step 'sed -i s/5/five/ lines'
    nexus-fuse undo --step 1
    nexus-fuse undo --run 2
    nexus-fuse stop box
    reads lines 'one 2 3 4 five 6 7 8 9'
    nexus-fuse undo --step 1
    nexus-fuse undo --run 4
    lacks 'left alone' "$(nexus-fuse undo)"
    diff <(echo "$before") <(work_tree)
    [ "$(git log -1 --format=%s)" = settings ]
    nexus-fuse undo --run 6
    nexus-fuse undo --step 2 --atomic
    reads lines 'one 2 3 4 5 6 7 8 9'
}

# Rewrites a file of this size in the sandbox `box`, with a prompt and a checkpoint each time. No write may fail.
rewrite_in_steps() {
    nexus-fuse run --preset gemini --no-network --detach box
    said=$(in_box "for _ in {1..$2}; do
        head -c $1 /dev/urandom >large; sync large; echo {} | /dev/nexus-prompt; nexus-fuse checkpoint 2>&1 || true
    done")
    has 'too much space' "$said"
    nexus-fuse checkpoint box --label 'of the owner'
    has 'no step began at' "$(nexus-fuse stop box 2>&1)"
}

tracked_steps_leave_room_for_changes_and_earlier_runs() {
    held_project
    nexus-fuse run --project . -- rm file
    nexus-fuse runs --expire-above 5M
    rewrite_in_steps 1M 7
    nexus-fuse undo --run 1
}

steps_do_not_cause_a_full_disk() {
    local daemon
    start_daemon /mnt/second /mnt/small/data
    mkdir /mnt/second/app
    cd /mnt/second/app || return
    rewrite_in_steps 20M 20
    cd /
    nexus-fuse umount /mnt/second
}

a_step_without_its_last_snapshot_takes_no_later_change() {
    stepped_project
    in_box 'sed -i s/1/one/ lines'
    step 'sed -i s/3/three/ lines'
    nexus-fuse stop box
    nexus-fuse snapshot rm "$(nexus-fuse snapshot ls | awk 'END { print $1 }')"
    fails 'is gone' nexus-fuse diff --step 1
    nexus-fuse undo --step 1
    grep three lines
}

a_run_without_its_snapshot_is_not_reported_as_empty_or_undone() {
    stepped_project
    in_box 'rm old; echo held >.envrc'
    nexus-fuse snapshot rm "$(nexus-fuse snapshot ls | awk 'END { print $1 }')"
    has 'cannot be counted' "$(nexus-fuse stop box 2>&1)"
    has 'cannot be counted' "$(nexus-fuse diff 2>&1)"
    for _ in 1 2; do has "is not saved:"$'\n'"  $PWD/old" "$(nexus-fuse undo)"; done
    lacks undone "$(nexus-fuse runs)"
    steps_have 'it["undone"]' False
}

an_undo_lists_what_one_zone_or_run_has_not_saved() {
    held_project
    put shared/file one
    nexus-fuse share shared
    inside --project . <<<'rm file shared/file; touch new'
    nexus-fuse snapshot rm "$(nexus-fuse snapshot ls /mnt/nexus/held/shared | awk 'END { print $1 }')"
    has 'cannot be counted' "$(nexus-fuse diff 2>&1)"
    nexus-fuse undo new
    has "is not saved:"$'\n'"  $PWD/shared/file" "$(nexus-fuse undo)"
    lacks undone "$(nexus-fuse runs)"

    cd .vscode || return
    inside --project . --agent twice <<<'rm settings.json'
    inside --project . --agent twice <<<'touch new'
    nexus-fuse snapshot rm "$(nexus-fuse snapshot ls | awk '/^run-twice/ && !seen++ { print $1 }')"
    has "is not saved:"$'\n'"  $PWD/settings.json" "$(nexus-fuse undo --agent twice)"
}

has_expired() { lacks "$1" "$(nexus-fuse runs; [ -z "${daemon-}" ] || nexus-fuse snapshot ls --all)"; }

an_open_run_outlasts_its_keep_time() {
    stepped_project 0 --keep-snapshot 3s
    in_box 'rm old'
    sed -i s/9/mine/ lines
    step 'rm lines'
    # A run that has started later expires first.
    nexus-fuse run --project . --agent later --keep-snapshot 4s -- touch later
    nexus-fuse run --project . -- true
    wait_until has_expired later
    nexus-fuse undo --run 1 --step 2
    reads lines '1 2 3 4 5 6 7 8 mine'
    nexus-fuse undo --run 1
    holds old 'old text'
    nexus-fuse stop box
    wait_until has_expired run-shell-
    wait_until fails 'no run 1' sh -c 'nexus-fuse runs >/dev/null; nexus-fuse diff --run 1'
}

an_open_run_outlasts_its_keep_time_in_a_zone() { zone_mode=strong an_open_run_outlasts_its_keep_time; }

steps_outlast_a_restart_and_a_crash() {
    stepped_project
    step 'sed -i s/1/one/ lines'
    step 'rm old'
    nexus-fuse undo --step 2
    if [ -n "${daemon-}" ]; then nexus-fuse restart /mnt/nexus; fi
    step 'sed -i s/3/three/ lines'
    steps_have '",".join(it["programs"])' 'sed rm sed'
    step 'rm file'
    nexus-fuse undo --step 4
    in_box 'sed -i s/5/five/ lines'
    local pid=${daemon-$(private_pid)}
    kill -9 "$pid"
    wait_until test ! -e "/proc/$pid/exe"
    if [ -n "${daemon-}" ]; then
        wait "$daemon" || true
        cd /
        fusermount3 -uz /mnt/nexus
        start_daemon /mnt/nexus "$data"
        cd "$(held_dir)" || return
    fi
    nexus-fuse stop box
    sed -i s/9/mine/ lines
    steps_have 'it["undone"]' 'False True False False'
    step_edits 3 '-3 +three'
    nexus-fuse undo --step 1
    nexus-fuse undo --step 4
    reads lines '1 2 three 4 5 6 7 8 mine'
}

steps_work_in_a_strong_zone() { zone_mode=strong a_step_is_shown_and_undone_alone; }
steps_work_in_a_fast_zone() { zone_mode=fast steps_are_undone_across_renames_commits_and_held_changes; }

steps_work_in_an_eventual_zone() {
    zone_mode=eventual stepped_project 0.2
    nexus-fuse mount --foreground --data /mnt/host/peer --listen 127.0.0.1:7421 /mnt/second &>/tmp/peer &
    local peer=$!
    wait_until nexus-fuse branch ls --mount /mnt/second
    nexus-fuse join "$invitation" /mnt/second/app
    in_box 'echo 10 >>lines'
    wait_until nexus-fuse timeline --step 2
    wait_until grep 10 /mnt/second/app/lines
    sed -i s/2/peer/ /mnt/second/app/lines
    wait_until grep peer lines
    # Offline, a pause begins no step. Later ones do again.
    kill -STOP "$peer"
    wait_until in_box 'rm -f old'
    wait_until eval 'nexus-fuse timeline 2>&1 | grep "is offline"'
    kill -CONT "$peer"
    wait_until test ! -e /mnt/second/app/old
    wait_until nexus-fuse undo --step 1
    reads lines '1 peer 3 4 5 6 7 8 9'
    in_box 'rm file'
    wait_until nexus-fuse timeline --step 3
    nexus-fuse stop box
    said=$(nexus-fuse undo --step 2)
    steps_have 'it["undone"]' 'True False'
    has "was offline:"$'\n'"  $PWD/old" "$said"
    nexus-fuse umount /mnt/second
}

# Random steps, each of which must turn a copy from before it into one from after it. Some are undone in between.
random_steps_equal_their_copies() {
    stepped_project
    RANDOM=$SEED
    local number names=(lines old docs/guide docs/new manual/guide made) dirs=(docs manual) one other work
    for number in $(seq 30); do
        cp -r . "/tmp/before$number"
        step true
        for _ in 1 2 3; do
            one=${names[RANDOM % 6]} other=${names[RANDOM % 6]}
            work=("echo $number >>$one" "sed -i 1i$number $one" "rm $one" "mv $one $other" "seq $number 50 >$one"
                "mv -T ${dirs[RANDOM % 2]} ${dirs[RANDOM % 2]}")
            one=${work[RANDOM % 6]}
            echo "step $number: $one"
            in_box "$one" 2>/dev/null || true
        done
        cp -r . "/tmp/after$number"
        nexus-fuse diff --step "$number" >/tmp/patch
        cp -r "/tmp/before$number" "/tmp/patched$number"
        [ ! -s /tmp/patch ] || git -C "/tmp/patched$number" apply /tmp/patch
        diff -rN -x .git "/tmp/patched$number" .
        # A tracked directory forgets the rename of a directory once that is back.
        if ((RANDOM % 3 == 0)) && [ "$(cd "/tmp/before$number" && echo ./*/)" = "$(echo ./*/)" ]; then
            nexus-fuse undo --step "$number"
            diff -r -x .git "/tmp/before$number" .
        fi
    done
    nexus-fuse stop box
    for number in $(seq 30); do
        echo "step $number again"
        nexus-fuse diff --step "$number" >/tmp/patch
        [ ! -s /tmp/patch ] || git -C "/tmp/before$number" apply /tmp/patch
        diff -rN -x .git "/tmp/before$number" "/tmp/after$number"
    done
    for _ in $(seq 10); do nexus-fuse undo --step $((RANDOM % 30 + 1)); done
    nexus-fuse undo
    diff <(echo "$before") <(work_tree)
}
