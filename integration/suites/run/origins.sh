#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about where a change came from, and about losses. They use the functions of steps.sh and rewind.sh.

# Like stepped_project, with everything committed, and a remote in which a colleague has pushed the commands in $1.
team_project() {
    held_project
    printf '%s\n' /team /dist /log /data /app.db .env __pycache__ >.gitignore
    seq 9 | tee lines theirs >gone
    git add -A
    git commit -qm files
    main=$(git branch --show-current)
    git clone -q . team
    git remote add origin ./team
    git fetch -q
    git branch -qu "origin/$main"
    git -C team config receive.denyCurrentBranch updateInstead
    colleague "${1-true}"
    NEXUS_STEP_PAUSE=0 nexus-fuse run --preset shell --detach box
}

colleague() {
    (cd team && eval "$1" && git add -A && git -c user.name=Colleague -c user.email=c@example.invalid commit -q --allow-empty -m colleague)
}
status_is() { has "($1)" "($(git status -s | xargs))"; }
PULLED='sed -i s/8/pulled/ lines theirs; rm gone; mkdir lib; echo new >lib/new; printf "\0" >lib/binary'

generated_files_block_no_undo() {
    team_project
    local build='mkdir -p dist log new/__pycache__; cat lines theirs >dist/app.js; echo passed >>log/test.log; git fetch -q'
    eval "$build"
    rm -r new
    step "sed -i s/1/agent/ lines; $build; echo agent >new/module.py"
    nexus-fuse stop box
    sed -i s/9/mine/ theirs
    colleague true
    eval "$build"
    echo cache >new/__pycache__/module.pyc
    local command built
    built=$(cksum dist/app.js log/test.log)
    for command in 'rewind 1' 'undo --atomic'; do
        has 'build again' "$(eval "nexus-fuse $command")"
        seq 9 | cmp - lines
        [[ ! -e new/module.py && lines -nt dist/app.js ]]
        # A merged bundle would look up to date.
        [ "$built" = "$(cksum dist/app.js log/test.log)" ]
        [ "$(git rev-parse "origin/$main")" = "$(git -C team rev-parse HEAD)" ]
        nexus-fuse redo
        reads lines 'agent 2 3 4 5 6 7 8 9'
    done
}

an_ignored_secret_or_database_still_blocks_a_rewind() {
    team_project
    local file
    for file in data/notes app.db dist/app.db dist/server.key; do
        step "mkdir -p data dist; echo agent >>$file"
        echo mine >"$file"
        changes_nothing undo --atomic
        has "/$file" "$(cat /tmp/refusal)"
        rm "$file"
    done
}

a_pull_goes_with_its_commits() {
    team_project "$PULLED"
    local before
    before=$(git rev-parse HEAD)
    step 'git pull -q; sed -i s/2/agent/ lines'
    nexus-fuse rewind 1
    [[ $(git rev-parse HEAD) = "$before" && ! -e lib ]]
    status_is ''
    nexus-fuse redo
    status_is 'M lines'

    # The commits stay if only some paths are named, and so do their files.
    has 'only pulled' "$(nexus-fuse undo lines theirs lib)"
    status_is ''
    nexus-fuse redo

    echo mine >own
    git add own
    git commit -qm mine
    has 'only pulled' "$(nexus-fuse rewind 1)"
    status_is ''
    reads lines '1 2 3 4 5 6 7 pulled 9'
    nexus-fuse redo
    status_is 'M lines'
    nexus-fuse stop box
    nexus-fuse undo --atomic
    status_is ''
    nexus-fuse undo --atomic
    status_is ''
    [[ -e lib/binary && ! -e gone ]]
    git fsck
}

a_merge_or_rebase_keeps_the_colleagues_lines() {
    team_project "$PULLED"
    step 'sed -i s/2/agent/ lines; git commit -qam agent; git pull -q --rebase'
    colleague 'sed -i s/5/again/ lines'
    step 'git pull -q --no-rebase --no-edit'
    nexus-fuse stop box
    git commit -q --allow-empty -m mine
    # The agent's commit cannot go.
    changes_nothing rewind 1
    nexus-fuse undo
    reads lines '1 2 3 4 again 6 7 pulled 9'
    status_is 'M lines'
}

a_switch_stays_once_the_owner_has_built_on_it() {
    team_project "git switch -qc feature; $PULLED"
    step 'git fetch -q; git switch -q feature; echo agent >made'
    nexus-fuse stop box
    git commit -q --allow-empty -m mine
    nexus-fuse rewind 1
    [ "$(git branch --show-current)" = feature ]
    status_is ''
}

an_edit_of_a_pulled_line_keeps_the_pull() {
    team_project "$PULLED"
    step 'git pull -q; sed -i s/2/agent/ lines; git commit -qam agent'
    nexus-fuse stop box
    sed -i s/pulled/mine/ theirs
    local command
    for command in 'rewind 1' 'undo --atomic'; do
        nexus-fuse redo || true
        has 'others have edited a file of it' "$(eval "nexus-fuse $command")"
        [ "$(git log -1 --format=%s)" = colleague ]
        status_is 'M theirs'
    done
    nexus-fuse undo
    status_is 'M theirs'
}

a_reset_over_the_owners_edits_is_written() {
    team_project "$PULLED"
    sed -i s/1/mine/ lines
    step 'git fetch -q; git reset -q --hard @{u}'
    nexus-fuse stop box
    git commit -q --allow-empty -m mine
    nexus-fuse rewind 1
    reads lines 'mine 2 3 4 5 6 7 pulled 9'
    status_is 'M lines'
}

a_rewind_names_later_runs_and_pushed_commits() {
    team_project
    step 'git pull -q'
    step 'sed -i s/1/first/ lines; git commit -qam first'
    step 'git push -q'
    has 'has been pushed, so origin/' "$(nexus-fuse rewind 2 --dry-run)"
    nexus-fuse stop box
    holding <<<'sed -i s/first/second/ lines'
    holding <<<'echo third >third'
    changes_nothing rewind 2 --run 1
    has 'the later run 2 has changed that' "$(cat /tmp/refusal)"
    lacks 'your edits' "$(cat /tmp/refusal)"

    # Run 3 is rewound first, and must come back.
    sed -i s/second/mine/ lines
    local files
    files=$(cat lines third)
    exits 1 nexus-fuse rewind 2 --run 1 --later-runs
    [ "$files" = "$(cat lines third)" ]
    sed -i s/mine/second/ lines
    nexus-fuse rewind 2 --run 1 --later-runs
    status_is ''
    seq 9 | cmp - lines

    git switch -qc other
    fails "undone on the git branch $main, and you are on the git branch other" nexus-fuse redo
    status_is ''
    git switch -q -
    for _ in 1 2 3; do nexus-fuse redo; done
    [ "$files" = "$(sed s/second/mine/ lines third)" ]
}

# Reports a prompt from inside the sandbox, and prints what the user and the model are told.
prompt_in_box() { in_box 'echo "{\"prompt\": \"go on\"}" | /dev/nexus-prompt'; }

hooked_project() {
    team_project "$@"
    nexus-fuse stop box
    NEXUS_STEP_PAUSE=0 nexus-fuse run --preset claude --detach box
    prompt_in_box
}

destroyed_work_is_named_with_the_way_back() {
    hooked_project
    in_box 'echo "def agent():" >>lines; echo "import os" >new.py'
    lacks destroyed "$(prompt_in_box)"
    seq -f 'mine %g' 100 >>lines
    seq -f 'also %g' 100 >>new.py

    # Nothing is lost by a stash, a rename or a change of what was committed.
    in_box 'git stash -qu; git stash pop -q; mv new.py moved.py; mv moved.py new.py; sed -i /5/d theirs; rm gone'
    lacks destroyed "$(prompt_in_box)"
    in_box 'git reflog expire --expire=now --all; git checkout -q .; git clean -fdq'
    said=$(prompt_in_box)
    has 'step 3 destroyed work that this run did not write, and that git does not have: lines (100 lines), new.py (100 lines)' "$said"
    has 'you have deleted or overwritten work' "$said"
    lacks destroyed "$(prompt_in_box)"
    has 'new.py (100 lines)' "$(nexus-fuse diff 2>&1)"
    said=$(nexus-fuse stop box 2>&1)
    said=${said##*$'new.py (100 lines). `'}
    eval "${said%%\`*}"
    [[ $(grep -c mine lines) = 100 && $(grep -c also new.py) = 100 ]]
    lacks destroyed "$(nexus-fuse diff 2>&1)"
}

destroyed_work_is_followed_through_renames() {
    hooked_project
    printf '%s\n' kept draft >notes
    echo mine >>lines
    echo also >>theirs
    in_box 'git mv lines moved; mv theirs other; mv notes renamed'
    lacks destroyed "$(prompt_in_box)"
    in_box 'mv other third; sed -i s/draft/edited/ renamed'
    lacks destroyed "$(prompt_in_box)"
    in_box 'git reset -q --hard; rm third'
    has 'step 3 destroyed work that this run did not write, and that git does not have: moved (1 line), third (1 line)' "$(prompt_in_box)"
    said=$(nexus-fuse stop box 2>&1)
    lacks 'step 1 destroyed' "$said"
    said=${said##*$'third (1 line). `'}
    eval "${said%%\`*}"
    grep -q mine moved
    grep -q also third
    lacks destroyed "$(nexus-fuse diff 2>&1)"
}

a_file_that_was_renamed_over_destroyed_work_moves_back() {
    team_project
    nexus-fuse stop box
    echo mine >>lines
    echo also >>theirs
    holding <<<'mv theirs lines'
    said=${said##*$'git does not have: lines (1 line). `'}
    eval "${said%%\`*}"
    grep -q mine lines
    grep -q also theirs
}

an_undo_takes_no_checked_out_file_for_staged_work() {
    team_project
    echo mine >>lines
    step 'git checkout -q lines'
    nexus-fuse stop box
    status_is ''
    lacks staged "$(nexus-fuse undo --step 1 lines 2>&1)"
    grep -q mine lines
}

a_redo_takes_no_refreshed_index_for_staged_work() {
    team_project
    step 'echo agent >>lines'
    nexus-fuse stop box
    nexus-fuse undo
    status_is ''
    lacks staged "$(nexus-fuse redo 2>&1)"
    nexus-fuse undo --step 1
    status_is ''
    lacks staged "$(nexus-fuse redo 2>&1)"
    status_is 'M lines'
}

the_summary_names_deleted_tags_and_ignored_files() {
    team_project
    nexus-fuse stop box
    git tag packed
    git tag stays
    git gc -q
    git tag loose
    for file in app.db data/one data/two dist/app.js log/test.log; do put "$file" text; done
    echo draft >>lines
    holding <<<'git tag -d packed loose; git pack-refs --all; rm -r app.db data dist log; git checkout -q lines'
    has 'deleted the tags loose, packed.' "$said"
    has '2 ignored paths deleted: app.db, data/.' "$said"
    has 'git does not have: lines (1 line)' "$said"
}

tracked_work_that_is_wiped_within_a_prompt_is_kept() {
    team_project
    step 'for n in $(seq 12); do echo "try $n" >lines; done; git checkout -q lines
        echo replaced >new; sed -i s/replaced/deleted/ new; rm new; mkdir dist; echo 1 >dist/app.js; echo 2 >dist/app.js'
    nexus-fuse stop box
    versions() { for n in $(seq "$(nexus-fuse show --list "$1" | grep -c 'run 1')"); do nexus-fuse show --version "$n" "$1"; done | xargs; }
    has "(1 2 3 4 5 6 7 8 9 $(seq -f 'try %g' 3 12 | xargs) 1 2" "($(versions lines))"
    has '(replaced deleted)' "($(versions new))"
    has '(2)' "($(versions dist/app.js))"

    # They go before anything that an undo needs.
    holding <<<'for n in 1 2 3; do head -c 900K /dev/urandom >large; done; rm large'
    has 3 "$(nexus-fuse show --list large | grep -c 'run 2')"
    nexus-fuse runs --expire-above 3M
    head -c 1M /dev/urandom >precious
    holding <<<'echo gone >precious'
    lacks expired "$said$(nexus-fuse runs)"
    fails 'saved no version' nexus-fuse show --run 2 large
    nexus-fuse undo --atomic
    [ "$(wc -c <precious)" = 1048576 ]
}

an_open_run_keeps_git_from_reverting_a_held_pull() {
    hooked_project 'echo pulled >.vscode/settings.json; mkdir .claude; echo ship >.claude/ship.md'
    # shellcheck disable=SC2317 # wait_until calls it.
    is_flagged() { [ "$(git ls-files -v | grep -c '^S')" = 2 ]; }
    commit_only() {
        echo "$1" >lines
        wait_until is_flagged
        wait_until git commit -qam "$1"
        has '(lines)' "($(git show --name-only --format=))"
    }
    in_box 'git pull -q'
    commit_only first
    said=$(prompt_in_box)
    has 'held, and not in your project yet: .claude/ship.md, .vscode/settings.json' "$said"
    has 'Git will refuse a switch or pull' "$said"
    has 'are held for review' "$said"
    lacks held "$(prompt_in_box)"

    # The agent's git sees no flag, and never meets the lock of the program that sets them.
    in_box 'lacks() { ! grep "$@"; }; git ls-files -v | lacks ^S; git fsck; echo agent >.vscode/settings.json; git status -s | grep settings'
    commit_only second
    in_box 'for n in $(seq 30); do echo $n >>theirs; git add theirs; git commit -qm $n theirs; done; git commit -qam agent'
    holds .vscode/settings.json mine
    has agent "$(git show HEAD:.vscode/settings.json)"
    commit_only third
    nexus-fuse stop box
    nexus-fuse accept
    status_is ''
    lacks 'S ' "$(git ls-files -v)"
}

a_held_pull_stays_held_while_its_commits_stay() {
    team_project 'echo pulled >.vscode/settings.json'
    step 'git pull -q; echo agent >.vscode/tasks.json'
    nexus-fuse stop box
    git commit -q --allow-empty -m mine
    nexus-fuse rewind 1
    status_is ''
    nexus-fuse accept
    holds .vscode/settings.json pulled
    status_is ''
}

a_denied_read_is_not_advised_to_be_lifted() {
    hooked_project
    put .env DUMMY
    in_box 'cat .env || true'
    said=$(prompt_in_box)
    has "--read $PWD/.env" "$said"
    lacks --lift "$said"
}

a_merge_with_a_conflict_keeps_the_colleagues_work() {
    team_project 'sed -i -e 1s/1/theirs/ -e 9s/9/pulled/ lines; echo new >new'
    sed -i 1s/1/mine/ lines
    git commit -qam mine
    step 'git pull -q --no-rebase || true; sed -i "/^[<=>]/d" lines; git commit -qam merged'
    nexus-fuse stop box
    git commit -q --allow-empty -m later
    nexus-fuse undo --atomic
    status_is ''
    grep pulled lines
}

a_switch_there_and_back_hides_no_written_change() {
    team_project "$PULLED"
    git fetch -q
    git branch other "origin/$main"
    nexus-fuse stop box
    echo draft >>gone
    NEXUS_STEP_PAUSE=0 nexus-fuse run --preset shell --detach box
    step "sed -i s/draft/done/ gone; sed -i s/2/agent/ lines; git commit -qam agent; git switch -q other; git switch -q $main"
    lacks destroyed "$(nexus-fuse stop box 2>&1)"
    git commit -q --allow-empty -m later
    nexus-fuse undo
    seq 9 | cmp - lines
    seq 9 | cmp - theirs
    has draft "$(cat gone)"
}

a_checkout_that_is_applied_at_the_end_leaves_no_flag() {
    held_project
    git switch -qc tooling
    put .vscode/settings.json other
    # A held directory keeps the checkout from being applied earlier.
    put src/.claude/agents/auditor.md text
    git add -A
    git commit -qm tooling
    git switch -q -
    start_inside --preset shell <<<'git switch -q tooling; echo; wait_until test -e go; rm go'
    wait_until sh -c 'git ls-files -v | grep -q ^S'
    touch go
    wait "$running"
    holds .vscode/settings.json other
    lacks 'S ' "$(git ls-files -v)"
}
