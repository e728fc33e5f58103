#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and tracked.sh sets the variables.
# The cases of mod.rs about what only a tracked directory has: the host's modes, disks and links, and a limit on saved versions.

fill() { ! cat /dev/zero >>"$1" 2>/dev/null; }

# Runs the command that the text $1 offers as the way back.
take_back() {
    [[ $1 =~ undo\ --run\ ([0-9,]+)\`\ takes ]]
    nexus-fuse undo --run "${BASH_REMATCH[1]}"
}

tracked_undo_works_whatever_the_modes() {
    new_project
    local before command
    before=$(fingerprint)
    for command in 'chmod -R 644 src build .git' 'find . -depth -exec chmod 0 {} +' 'chmod -R a-w .' 'mv src moved; chmod 0 moved'; do
        inside --project . <<<"put src/auth.rs changed; put src/new/file new; rm build/out; $command || true"
        has auth.rs "$(nexus-fuse diff --name-status)"
        nexus-fuse undo
        [ "$(fingerprint)" = "$before" ]
    done
}

tracked_undo_cuts_no_file_on_a_full_disk() {
    mkdir /mnt/small/app
    cd /mnt/small/app || return
    seq 100000 >data
    inside --project . <<<'put data short'
    fill ../filler
    fails 'pace' nexus-fuse undo
    holds data short
    lists . data
    rm ../filler
    nexus-fuse undo
    seq 100000 | cmp - data
    stop_private_daemon

    # The command itself fills the disk that has the saved versions.
    export XDG_STATE_HOME=/mnt/small/state
    # shellcheck disable=SC2034 # cases.sh reads it.
    private=$XDG_STATE_HOME/nexus/.private/volume
    inside --project . <<<'put data short; cat /dev/zero >junk || true' || true
    fill ../filler
    nexus-fuse undo
    seq 100000 | cmp - data
    lists . data
}

tracked_build_output_makes_room_first_and_expiry_is_reported() {
    new_project
    echo target >>.gitignore
    mkdir target
    local name said
    for name in target/one build/precious third fourth; do head -c 3M /dev/urandom >$name; done
    cp build/precious /tmp/precious
    inside --project . <<<'rm target/one README'
    nexus-fuse runs --expire-above 8M
    inside --project . <<<'rm build/precious'
    lacks expired "$(inside --project . <<<'rm third' 2>&1)$(nexus-fuse runs)"
    nexus-fuse show --run 2 build/precious | cmp - /tmp/precious
    has 'build it again' "$(nexus-fuse undo --run 1 2>&1)"
    holds README hello

    said=$(inside --project . <<<'rm fourth' 2>&1)
    has 'has expired early' "$said"
    has 'run 2' "$said"
    fails expired nexus-fuse undo --run 2
    nexus-fuse runs --drop 3
    fails expired nexus-fuse show --run 3 third
    has 'left out run 2, run 3' "$(nexus-fuse undo --agent run 2>&1)"
    [ -s fourth ]

    # What a forced undo has replaced is the owner's work.
    inside --project . <<<'put README agent'
    head -c 9M /dev/urandom | tee /tmp/mine >README
    said=$(nexus-fuse undo --force README 2>&1)
    inside --project . <<<'rm fourth'
    take_back "$said"
    cmp README /tmp/mine
}

tracked_new_files_let_no_earlier_run_expire() {
    new_project
    local before
    before=$(fingerprint)
    inside --project . <<<'rm README'
    nexus-fuse runs --expire-above 1M
    inside --project . <<<'for name in {1..300}; do echo "$name" >"new$name"; done'
    inside --project . <<<'rm src/auth.rs'
    lacks expired "$(nexus-fuse runs)"
    nexus-fuse undo --run 1,2,3
    [ "$(fingerprint)" = "$before" ]
}

tracked_undo_of_several_projects_names_them_and_is_taken_back_at_once() {
    local dir said
    for dir in ~/one ~/two; do
        put "$dir/file" old
        cd "$dir" || return
        inside --project . --agent same <<<'put file new'
    done
    said=$(nexus-fuse undo --agent same 2>&1)
    has '2 projects: /mnt/home/one, /mnt/home/two' "$said"
    holds ~/one/file old
    take_back "$said"
    holds ~/one/file new
    holds ~/two/file new

    nexus-fuse run --project . --detach box
    nexus-fuse checkpoint box
    nexus-fuse exec box -- sh -c 'echo newer >file'
    take_back "$(nexus-fuse undo --run box --to 1 2>&1)"
    has newer "$(nexus-fuse diff --run box --since 1)"
    nexus-fuse checkpoint box
    nexus-fuse undo --run box --to 2
    holds file newer
    nexus-fuse undo --run box --to 1
    holds file new
    nexus-fuse stop box
}

tracked_renames_move_back_whole_and_leave_no_links() {
    new_project
    mkdir many
    (cd many && seq 6000 | xargs touch)
    head -c 3M /dev/urandom >large
    cp large /tmp/large
    local before said
    before=$(fingerprint)
    has 'lots was renamed and is too large' "$(inside --project . <<<'mv many lots' 2>&1)"
    has ' 1 path changed' "$(nexus-fuse diff --stat)"
    nexus-fuse undo

    inside --project . <<<'mv large aside; [ "$(stat -c %h aside)" = 1 ]'
    said=$(nexus-fuse undo aside 2>&1)
    lacks 'no change' "$said"
    [ "$(stat -c %h large)" = 1 ]
    take_back "$said"
    cmp aside /tmp/large
    inside --project . <<<'mv aside large'
    put large junk
    nexus-fuse show aside >large
    [ "$(fingerprint)" = "$before" ]

    inside --project . <<<'rm large'
    nexus-fuse undo
    put large junk
    fails 'moved back into the project' nexus-fuse show large
    cp /tmp/large large

    inside --project . <<<'echo more >>src/auth.rs; mv src code'
    nexus-fuse undo code/auth.rs
    lacks more "$(cat code/auth.rs)"
    mv code mine
    has 'others have renamed it' "$(nexus-fuse undo 2>&1)"
    [ ! -e src ]
    nexus-fuse undo --force mine
    [ "$(fingerprint)" = "$before" ]

    # A repository that the owner has used since keeps its working files.
    git clone -q . inner
    inside --project . <<<'mv inner other; mkdir inner'
    git -C other commit -q --allow-empty -m mine
    has 'it stays here' "$(nexus-fuse undo 2>&1)"
    [ -z "$(git -C other status --short)" ]
    nexus-fuse undo
    has mine "$(git -C inner log -1)"
}

tracked_merges_lose_no_staged_excluded_or_undone_work() {
    new_project
    inside --branch staged <<<true
    put README 'only in the index'
    git add README
    put README hello
    inside --branch staged <<<'git reset -q'
    fails '.git' nexus-fuse merge staged --all
    has 'only in the index' "$(git show :README)"

    inside --branch moved <<<'echo six >>src/auth.rs'
    mv src keep
    fails 'src/auth.rs' nexus-fuse merge moved --exclude keep
    mv keep src

    nexus-fuse merge moved
    nexus-fuse undo
    echo mine >>src/auth.rs
    fails 'src/auth.rs' nexus-fuse branch rm --if-merged moved
}

tracked_runs_and_branches_with_unreadable_records_are_listed_and_not_passed_over() {
    new_project
    inside --project . --branch work <<<'put draft text'
    inside --project . <<<'put first 1'
    inside --project . <<<'rm README'
    inside --project . <<<'put third 3'
    stop_private_daemon
    chmod 0 "$private/runs/3/run.json"
    : >"$private/runs/4/run.json"
    echo '{' >"$private/branches/work/branch.json"
    has runs/4/run.json "$(nexus-fuse runs)"
    fails 'cannot tell which run' nexus-fuse undo
    nexus-fuse runs --drop 4
    fails runs/3/run.json nexus-fuse undo
    chmod 600 "$private/runs/3/run.json"

    # A flipped byte is no torn end, at which the journal would be cut.
    local journal=$private/runs/3/journal
    cp "$journal" /tmp/journal
    sed -i s/README/READMF/ "$journal"
    fails 'journal is damaged' nexus-fuse undo
    : >"$journal"
    fails 'journal is damaged' nexus-fuse undo
    cp /tmp/journal "$journal"
    nexus-fuse undo
    holds README hello
    holds first 1

    has work/branch.json "$(nexus-fuse branch ls 2>&1)"
    fails branch.json nexus-fuse branch rm --if-merged work
    nexus-fuse branch rm work
    lists "$private/branches"
}

tracked_records_are_damaged_in_turn() {
    new_project
    export private
    export -f stop_private_daemon private_pid wait_until
    python3 -c "$RECORDS" private
    # It reports the damage as errors.
    rm "$private/daemon.log"
}

records_are_damaged_in_turn_in_a_volume_with_a_zone() { python3 -c "$RECORDS" volume; }
