#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and other files set the variables.
# The cases of mod.rs about repositories outside the project, and about ignored files in it.

# Prints what git knows of the current working tree.
git_state() { git rev-parse HEAD; git status --short --branch; git stash list; git tag; git reflog; }

tracked_worktrees_are_logged_guarded_and_undone() {
    new_project
    git config core.hooksPath hooks
    git worktree add -q ../side
    git worktree add -q ../other
    put fix 1
    git add fix
    git commit -qm fix
    git tag old
    cd ../side || return
    local before report
    before=$(git_state)
    inside --preset shell --env main="$project" 2>/tmp/said <<'END' || { cat /tmp/said; false; }
git cherry-pick main
put README stashed
git stash -q
git stash pop -q
git switch -qc topic
git commit -qam agent
git tag -d old
git worktree prune
git gc -q
lacks nexus "$(ls -A)"
lists "$main" .git
for file in hooks/pre-commit "$main"/.git/{hooks/pre-commit,HEAD,index,worktrees/other/index}; do
    put "$file" planted 2>/dev/null || true
done
END
    lacks error "$(cat /tmp/said)"
    lacks warning "$(cat /tmp/said)"
    exits 1 grep -rl planted . "$project"
    has "$project/.git/refs/heads/topic" "$(nexus-fuse log --run 1)"
    has "$project/.git/packed-refs" "$(nexus-fuse diff --name-status -- .git)"
    has side "$(nexus-fuse show --run 1 "$project/.git/worktrees/side/HEAD")"
    git -C "$project" commit -q --allow-empty -m 'in main'
    git -C ../other commit -q --allow-empty -m 'in other'
    report=$({ cat /tmp/said; nexus-fuse log --run 1; nexus-fuse diff; nexus-fuse diff --all; nexus-fuse undo; } 2>&1)
    lacks .nexus-repository "$report"
    diff - <(git_state) <<<"$before"
    has 'in main' "$(git log -1 main)"
    has 'in other' "$(git log -1 other)"
    [ -z "$(git branch --list topic; git -C ../other status -s; git -C "$project" status -s)" ]
    git fsck
    nexus-fuse undo --run 2
    has agent "$(git log -1)"

    git remote add origin https://me:token@example.invalid/app
    inside --preset shell <<<'git rebase -q main; lacks token "$(git remote -v)"'
    inside --preset shell --branch b <<<'has https://example.invalid/app "$(git remote -v)"'
    has 'git cannot commit' "$(nexus-fuse run --preset shell --read "$project" -- true 2>&1)"
    inside --preset shell --hide .git <<<"lists $project/.git"
    git config core.hooksPath "$project/src"
    has "--read $project/src would show them" "$(nexus-fuse run --preset shell -- true 2>&1)"
    mv "$project" ../moved
    fails "no longer at $project/.git" nexus-fuse undo --run 1
}

tracked_repositories_are_linked_in_any_layout() {
    new_project
    git worktree add -q nested
    git clone -q --bare . ../bare.git
    git -C ../bare.git worktree add -q inner
    # /tmp is another file system.
    git clone -q . /tmp/far
    git -C /tmp/far worktree add -q ~/src/near
    git -c protocol.file.allow=always submodule -q add /tmp/far module
    local dir before
    for dir in app/nested bare.git/inner app/module near; do
        cd ~/src/$dir || return
        put "$(git rev-parse --git-common-dir)/info/exclude" excluded
        before=$(git_state)
        inside --preset shell <<<'put README agent; put excluded 1; git commit -qam agent; git pack-refs --all'
        has agent "$(git log -1)"
        [ "$(nexus-fuse diff --name-status | xargs)" = 'M README' ]
        nexus-fuse undo
        diff - <(git_state) <<<"$before"
    done

    start_inside --preset shell <<<'put README agent; git commit -qam agent; echo; exec sleep 60'
    kill -KILL "$(private_pid)" "$running"
    wait_until nexus-fuse undo
    diff - <(git_state) <<<"$before"
    git fsck
}

ignored_files_that_the_owner_may_run_are_named() {
    local dir said
    for dir in "$project" "$app"; do
        put "$dir/.gitignore" $'.venv\nnode_modules\n.env'
        cd "$dir" || return
        put .venv/bin/activate old
        put .venv/bin/same old
        put web/.env secret
        said=$(inside --preset shell 2>&1 <<'END'
put .venv/bin/activate new
put .venv/bin/same old
put .venv/lib/a.pth new
put .venv/notes.txt new
mkdir -p node_modules/.bin
touch node_modules/{1..9}.js node_modules/tool
chmod +x node_modules/tool
ln -s ../1.js node_modules/.bin/x
END
        )
        local names='.venv/bin/activate, node_modules/tool, .venv/lib/a.pth, node_modules/.bin/x, node_modules/1.js and more'
        has "$names. See \`nexus-fuse diff --run 1 --all\`" "$said"
        has "$names" "$(nexus-fuse diff 2>&1)"
        has $'-old\n+new' "$(nexus-fuse diff --run 1 --all)"

        # A hidden file moves with its directory, and stays hidden.
        said=$(inside --preset shell 2>&1 <<<'mv web site; lacks secret "$(cat site/.env 2>&1)"')
        lacks 'you may run' "$said"
        holds site/.env secret
        nexus-fuse undo
        holds web/.env secret
    done
}
