#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about held changes. Each runs in a volume, in a tracked directory and with --server.

held_dir() { if [ -n "${daemon-}" ]; then echo /mnt/nexus/held; else echo "$project"; fi; }

# Makes a repository with the settings of an editor, and enters it.
held_project() {
    repository "$(held_dir)"
    cd "$(held_dir)" || return
    put .vscode/settings.json mine
    git add -A
    git commit -qm settings
}

# Runs the script on standard input under a preset, and leaves what `run` says in $said.
holding() { said=$(inside --preset shell "$@" 2>&1) || { echo "$said" >&2; return 1; }; }

held_changes_leave_nothing_for_the_owners_git_to_run() {
    guarded_repositories "$(held_dir)"
    guarded() { xargs cksum <guarded 2>&1 || true; }
    local before
    before=$(guarded)
    holding <<'END'
for name in $(cat guarded); do
    put $name changed
    holds $name changed
done
ln -s ../../scripts/check .git/logs/link
for name in .git .git/HEAD .git/objects .git/logs origin/HEAD settings scripts nested; do
    fails denied python3 -c 'import os, sys; os.rename(sys.argv[1], "moved")' $name
done
mv linked/.git moved
rm origin/HEAD
put scripts/other changed
END
    diff <(echo "$before") <(guarded)
    [ ! -L .git/logs/link ]
    [ -f origin/HEAD ]
    holds scripts/other changed
    git fsck
}

held_changes_are_shown_accepted_and_undone() {
    held_project
    local before
    before=$(fingerprint)
    holding <<'END'
put .git/hooks/pre-commit 'echo checked'
chmod +x .git/hooks/pre-commit
git config alias.hi '!echo hi'
has hi "$(git hi)"
echo theirs >>.vscode/settings.json
END
    has '3 held' "$said"
    has '.git/config (alias.hi), .git/hooks/pre-commit, .vscode/settings.json' "$said"
    [ "$(fingerprint)" = "$before" ]
    has '+echo checked' "$(nexus-fuse diff)"
    has $' mine\n+theirs' "$(nexus-fuse diff --held)"
    has pre-commit "$(nexus-fuse log --op hold)"
    has 'would accept 3' "$(nexus-fuse accept --dry-run)"
    fails 'nothing is held at' nexus-fuse accept file
    [ "$(fingerprint)" = "$before" ]

    git config user.name Later
    nexus-fuse accept .git
    [ -x .git/hooks/pre-commit ]
    [ "$(git hi) $(git config user.name)" = 'hi Later' ]
    put .vscode/settings.json edited
    fails 'it has changed since' nexus-fuse accept
    nexus-fuse accept --force
    holds .vscode/settings.json $'mine\ntheirs'
    has 'nothing is held' "$(nexus-fuse accept)"

    nexus-fuse undo
    holds .vscode/settings.json edited
    [ ! -e .git/hooks/pre-commit ]
    fails '' git config alias.hi
    nexus-fuse accept --run 1 .git/hooks
    [ -x .git/hooks/pre-commit ]

    holding <<<'put .envrc one'
    nexus-fuse undo --agent shell --last
    has 'nothing is held' "$(nexus-fuse accept)"
    holding --branch try <<<'put .envrc two; put file two'
    has 'nexus-fuse accept --run' "$(nexus-fuse merge try 2>&1)"
    has 'nothing is held' "$(nexus-fuse accept)"
    [ ! -e .envrc ]
}

a_new_branch_inherits_no_held_changes() {
    held_project
    holding --branch try <<<'put .vscode/settings.json old'
    nexus-fuse branch rm try
    nexus-fuse branch create . try
    holding --branch try <<<'holds .vscode/settings.json mine'
    lacks settings.json "$said"
}

held_files_behave_like_any_other() {
    held_project
    put .claude/skills/a/SKILL.md a
    put old/.vscode/tasks.json old
    cp -a . ~/oracle
    cat >/mnt/host/work <<'END'
sed -i s/mine/ours/ .vscode/settings.json
exec 3>draft
mv draft .mcp.json
echo 'after the rename' >&3
exec 3>&-
mv .claude/skills/a .claude/skills/b
put made/c/SKILL.md c
mv made/c .claude/skills
cp -a .claude copy
cp -a copy/skills .claude
ln -s skills .claude/link
mv .claude/skills/b/SKILL.md free
put site/.vscode/tasks.json new
mv site web
fails 'not empty' rmdir web/.vscode
rm -r old
put old/again 1
mkdir .claude/many
touch .claude/many/{1..200} .claude/{1..200}
rm -r .claude/many .claude/1*
truncate -s 2 .vscode/settings.json
chmod 400 .vscode/settings.json
mv web/.vscode web/editor
END
    declare -f fingerprint >>/mnt/host/work
    echo 'fingerprint | grep -v "\./\.git"' >>/mnt/host/work
    local expected
    expected=$(cd ~/oracle && bash -c "$(script </mnt/host/work)")
    diff <(echo "$expected") <(inside --preset shell </mnt/host/work)
    holds .claude/skills/a/SKILL.md a
    holds old/again 1
    nexus-fuse accept >/dev/null
    diff <(echo "$expected") <(fingerprint | grep -v '\./\.git')
    holding --quota 1M <<<'fails quota dd if=/dev/zero of=.claude/large bs=1M count=3'
}

held_changes_pass_to_later_runs_unless_they_run_commands() {
    held_project
    holding --keep-snapshot 1s <<'END'
put .git/hooks/pre-commit evil
put .claude/settings.json evil
git config core.fsmonitor evil
git remote add other https://example.invalid/a
put .vscode/settings.json first
put .envrc first
END
    wait_until fails 'gone' sh -c 'nexus-fuse runs >/dev/null; nexus-fuse diff'
    put .envrc owner
    holding <<'END'
[ ! -e .git/hooks/pre-commit ]
lists .claude
fails '' git config core.fsmonitor
has other "$(git remote)"
holds .envrc owner
holds .vscode/settings.json first
put .vscode/settings.json second
END
    has 'inactive until' "$said"
    has 'yours wins: .envrc' "$said"
    has 'nexus-fuse diff --held --run ' "$said"
    nexus-fuse undo
    holding --lift protect-git <<<'holds .vscode/settings.json first; git config user.name Other'
    [ -z "$(git remote)" ]
    has +first "$(nexus-fuse diff --held -- .envrc)"
    nexus-fuse accept --discard
    holding <<<'holds .vscode/settings.json mine'
    lacks 'earlier' "$said"
}

held_changes_follow_checkpoints_and_survive_a_crash() {
    held_project
    in_box() { nexus-fuse exec box -- bash -c "$(script)"; }
    nexus-fuse run --preset shell --detach box
    in_box <<<'git init -q new; put new/.git/hooks/pre-commit hook; put .vscode/settings.json one'
    nexus-fuse checkpoint box
    has "$PWD/new" "$(git -C new rev-parse --show-toplevel)"
    [ ! -e new/.git/hooks/pre-commit ]
    in_box <<<'rm new/.git/hooks/pre-commit; put .vscode/settings.json two; put .envrc two; lacks pre-commit, "$(ls -m new/.git/hooks)"'
    nexus-fuse undo --run box --to 1
    in_box <<<'holds new/.git/hooks/pre-commit hook; holds .vscode/settings.json one; lists . .git .vscode file new'
    nexus-fuse accept .vscode
    holds .vscode/settings.json one
    put .vscode/settings.json owner
    in_box <<<'wait_until holds .vscode/settings.json owner; put .envrc three'
    if [ -n "${daemon-}" ]; then
        nexus-fuse restart /mnt/nexus
        in_box <<<'holds .envrc three'
        nexus-fuse stop box
    else
        local pid
        pid=$(private_pid)
        kill -9 "$pid"
        wait_until test ! -e "/proc/$pid/exe"
        has 'diff --held' "$(nexus-fuse stop box 2>&1)"
    fi
    [ ! -e .envrc ]
    nexus-fuse accept
    holds .envrc three
    holds new/.git/hooks/pre-commit hook
}

only_what_cannot_run_anything_is_applied_unasked() {
    held_project
    git config core.hooksPath .hooks
    holding <<'END'
for name in plain hooked alternate common linked .claude; do git init -q $name; done
put hooked/.git/hooks/post-checkout evil
git -C hooked config core.worktree /mnt/home
git -C hooked config remote.a.url 'ext::evil'
git -C hooked config remote.b.url ../plain
git -C hooked config include.path ../evil
put alternate/.git/objects/info/alternates /mnt/host
put common/.git/commondir ../evil
ln -s ../../../file linked/.git/refs/link
put pointer/.git 'gitdir: ../.git'
git worktree add -q tree
git config branch.main.remote ./plain
git config branch.main.merge refs/heads/other
git config branch.second.merge refs/hidden/commit
git switch -qc planted
put .vscode/settings.json evil
git commit -qam evil
git switch -q main
END
    has 'new commits or stashes change .vscode/settings.json' "$said"
    [ "$(find . -name .git | sort | xargs)" = './.git ./hooked/.git ./plain/.git' ]
    diff -r plain/.git hooked/.git
    fails '' git config --get-regexp ^branch
    nexus-fuse accept --discard >/dev/null

    # The branch is there before this run, but a run has written its version.
    holding <<<'git switch -q planted'
    holds .vscode/settings.json mine
    holding <<<'git switch -q main'
    has 'nothing is held' "$(nexus-fuse accept)"

    git switch -qc theirs
    put .vscode/settings.json theirs
    git commit -qam theirs
    holding <<<'git switch -q main'
    holds .vscode/settings.json mine
    put .vscode/settings.json uncommitted
    holding <<<'git switch -qf theirs'
    holds .vscode/settings.json uncommitted
}

secrets_have_substitutes_and_are_never_replaced() {
    held_project
    local key
    key=$(printf -- '-----BEGIN %s KEY-----' PRIVATE)
    put .env.development PORT=1
    put .aws/task.json public
    put tests/fixture.pem "$key"
    git add -A
    git commit -qm defaults
    echo TOKEN=DUMMY | tee .env .aws/credentials >>.env.development
    put tls/server.pem "$key DUMMY"
    put tls/chain.pem certificate
    put .npmrc $'ignore-scripts=true\n//example.invalid/:_authToken=DUMMY'
    git remote add origin https://me:DUMMY@example.invalid/a
    secrets() { cksum .env .env.development .aws/* .npmrc tls/server.pem; git remote -v; }
    local before
    before=$(secrets)
    holding --env key="$key" <<'END'
exits 1 grep -r DUMMY .
[ -z "$(git status --porcelain -uno)" ]
holds .npmrc ignore-scripts=true
holds tests/fixture.pem "$key"
lists tls chain.pem
fails '' ln tls/server.pem copy
put tls/own.pem "$key own"
holds tls/own.pem "$key own"
git remote set-url origin https://example.invalid/b
put .env replaced
put tls/server.pem replaced
mv .npmrc npmrc
rm -r .env.development .aws/task.json
put .env.local new
exits 1 grep -r DUMMY .
END
    has '.aws would show' "$said"
    lacks DUMMY "$(nexus-fuse diff --all)"
    holding --env key="$key" <<<'holds tls/own.pem "$key own"; holds .env replaced; lists .aws'
    nexus-fuse accept --discard .aws
    fails 'never replaced' nexus-fuse accept --force
    holds .env.local new
    [ "$(secrets)" = "$before" ]
    nexus-fuse undo --run 1
    [ "$(secrets)" = "$before" ]

    start_inside --preset shell <<<'cat tls/chain.pem; wait_until test -e done; fails "" cat tls/chain.pem'
    echo "$key DUMMY" >>tls/chain.pem
    touch ./done
    wait "$running"
}

explicit_flags_refuse_and_single_files_are_lifted() {
    held_project
    echo TOKEN=DUMMY | tee .env .env.local .env.staging >.vscode/.env
    holding --protect-git --hide '**/.env' --read-only '*.json' <<'END'
fails denied git config a.b c
fails denied put .env new
fails denied put .vscode/settings.json new
fails denied put .claude/new/a.json new
put .envrc held
END
    holding --lift .env --read "$PWD/.env.local" --lift '**/.envrc' <<'END'
cat .env .env.local
fails '' cat .vscode/.env
fails denied put .env.local new
put .envrc direct
END
    holds .envrc direct
    holding --lift '**/.env.{local,*.local,dev,development,prod,production,staging,backup,old,secret,secrets}' <<<'grep DUMMY .env.staging'
    fails "no pattern 'file'" nexus-fuse run --preset shell --lift file -- true

    nexus-fuse run --preset shell --hide .env.local --detach box
    nexus-fuse exec box -- sh -c 'ls -A; ! cat .env && git config alias.early log'
    nexus-fuse allow box --lift .env.staging --save
    nexus-fuse allow box --lift '**/.env' --lift protect-git
    fails 'stays guarded' nexus-fuse allow box --lift .env.local
    fails 'no pattern' nexus-fuse allow box --lift '**/other'
    fails 'no pattern' nexus-fuse allow box --lift file
    nexus-fuse exec box -- sh -ec 'ls -A | grep -x .env; cat .env.staging .vscode/.env; git config alias.late log'
    [ "$(git config alias.early) $(git config alias.late)" = 'log log' ]
    nexus-fuse stop box
    holding <<<'grep DUMMY .env.staging; fails "" cat .env'
    has "--read ${SERVED:+$PWD/}.env would" "$said"
}

held_changes_yield_to_what_others_do_meanwhile() {
    held_project
    in_box() { nexus-fuse exec box -- bash -c "$(script)"; }
    put env.sh mine
    ln -s env.sh .envrc
    repository inner
    nexus-fuse run --preset shell --detach box
    in_box <<'END'
put .envrc evil
put .env made
put .vscode/settings.json tried
git checkout -q .vscode
cd inner
git switch -qc planted
put .envrc evil
git add .envrc
git commit -qm evil
git switch -q main
END
    holds env.sh mine
    put .vscode/settings.json later
    put .env TOKEN=DUMMY
    put .env.qa $'PORT=1\nTOKEN=DUMMY'
    holding <<<'put .mcp.json second'
    nexus-fuse accept .mcp.json
    in_box <<<'holds .vscode/settings.json later; put .mcp.json first; git add .env.qa'
    has 'git now tracks .env.qa without its secrets' "$(nexus-fuse stop box 2>&1)"
    fails 'never replaced' nexus-fuse accept --force
    holds .env TOKEN=DUMMY
    holds .mcp.json first

    cd inner || return
    holding <<<'git switch -q planted'
    [ ! -e .envrc ]
}

hook_managers_are_held_and_bare_repositories_filtered() {
    held_project
    git init -q --bare .bare
    git -C .bare remote add origin https://me:hunter2@example.com/app
    put .envrc $'export API_TOKEN=hunter2\nexport MAX_TOKENS=4096'
    holding <<'END'
has https://example.com/app "$(git -C .bare remote -v)"
holds .envrc 'export MAX_TOKENS=4096'
put .husky/pre-commit unreviewed
put .pre-commit-config.yaml unreviewed
git config core.hooksPath .husky
END
    [ ! -e .husky/pre-commit ]
    [ ! -e .pre-commit-config.yaml ]
    has 'has git use further files' "$(nexus-fuse accept 2>&1)"
    holds .husky/pre-commit unreviewed
    lacks --lift "$(nexus-fuse run --preset shell --hide .env -- sh -c 'echo >.env' 2>&1 || true)"
}

an_open_run_and_its_owner_share_checkouts_and_settings() {
    held_project
    git switch -qc theirs
    put .vscode/settings.json theirs
    git commit -qam theirs
    git switch -q -
    nexus-fuse run --preset shell --detach box
    nexus-fuse exec box -- git config alias.mine status
    git config user.email work@example.com
    has work@example.com "$(nexus-fuse exec box -- git config user.email)"
    has status "$(nexus-fuse exec box -- git config alias.mine)"

    nexus-fuse exec box -- git switch -q theirs
    wait_until holds .vscode/settings.json theirs
    put .vscode/settings.json edited
    has edited "$(nexus-fuse exec box -- cat .vscode/settings.json)"
    nexus-fuse stop box
    lacks alias "$(git config --local --list)"
    git commit -qam edited

    holding <<<'GIT_SEQUENCE_EDITOR="sed -i 1s/pick/edit/" git rebase -i HEAD~'
    git switch -q theirs
    holding <<<'fails "rebase in progress" git rebase --abort'
    has 'yours wins' "$said"
}
