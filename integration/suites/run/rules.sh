#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2088,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases about rules that hold, or else warn. They are put in front of cases.sh, and use its functions.

# Prints what `run` says about these flags.
said() { nexus-fuse run "$@" -- true 2>&1; }
warns() { has "$1" "$(said "${@:2}")"; }
is_quiet() { has '()' "($(said "$@"))"; }

# Makes a repository with one commit of the directory $1.
repository() {
    git config --global user.name Dev
    git config --global user.email dev@example.invalid
    git config --global protocol.file.allow always
    put "$1/file" one
    git -C "$1" init -q -b main
    git -C "$1" add file
    git -C "$1" commit -qm first
}

paths_outside_the_volume_are_warned_of() {
    put ~/project/.env secret
    put /mnt/host/project/.env secret
    warns '/mnt/home/project is outside the volume at /mnt/nexus: changes there are not logged' --write ~/project
    warns "no effect there: --hide '**/.env', --protect-git, --branch" \
        --write ~/project --write "$app" --hide '**/.env' --protect-git --branch try
    warns 'A separate run with --project /mnt/home/project would track it' --write ~/project --write "$app"
    warns "the command can read it, and these have no effect there: --hide '.env'" --read ~/project --hide .env
    (cd /mnt/host/project && warns '/mnt/host/project is outside the volume' --write "$app" --hide .env)
    printf '%s\n' 'write = ["~/project"]' 'read_only = ["*.lock"]' >~/profile.toml
    warns "no effect there: --read-only '*.lock'" --profile ~/profile.toml
    nexus-fuse agent add registered --write "$app" --hide .env
    warns "no effect there: --hide '.env'" --agent registered --read ~/project

    nexus-fuse mount --data "$data" /mnt/second
    warns 'is on another Nexus mount' --write "$app" --hide /mnt/second/app/.env
    nexus-fuse umount /mnt/second
    inside --read ~/project --hide '$HOME/project/.env' <<<'holds ~/project/.env ""'
    is_quiet --write "$app" --read ~/project --write /dev/null
    is_quiet --write "$app" --hide '**/.env' --hide '*.later' --read-only "$app/data/" --protect-git
}

rules_that_cannot_apply_are_warned_of_wherever_they_are_given() {
    repository "$app"
    put /mnt/nexus/other/key secret
    ln -s data/rows "$app/link"
    ln -s /mnt/host "$app/out"
    cd "$app" || return
    warns 'matches at every depth' --write . --hide ./TODO
    warns "also matches the file $app/TODO" --write . --hide TODO/
    warns "--hide '/mnt/nexus/other/key' matches nothing" --write . --hide /mnt/nexus/other/key
    warns 'matches nothing' --write . --read-only nexus/app/TODO
    warns 'cannot be negated' --write . --hide '!TODO'
    warns 'once for each pattern' --write . --hide .env,TODO
    warns "covers all of $app" --write . --hide app
    warns "its target $app/data/rows stays visible" --write . --hide link
    warns "its target $app/data/rows stays writable" --write . --read-only link
    is_quiet --write . --hide link --hide rows
    warns "the target of the link $app/out: it is outside the volume" --write . --hide out/key
    warns "git tracks the hidden file $app/file" --write . --hide file
    is_quiet --write . --hide file --hide .git

    local flags=(--hide '~/key' --hide link) command text
    for command in 'agent add careful --write .' 'job submit' 'trigger add nightly --cron @daily' \
        'hook add check --on pre-open --path .'; do
        read -ra words <<<"$command"
        if [ "${words[0]}" != agent ]; then words+=("${flags[@]}" -- true); else words+=("${flags[@]}"); fi
        text=$(nexus-fuse "${words[@]}" 2>&1)
        has "--hide '~/key' matches nothing" "$text"
        has 'stays visible' "$text"
    done
}

a_hidden_file_stays_hidden_in_copies_links_and_renamed_directories() {
    local name
    for name in .env.conflict-b-2030-01-02 .env.swp .env~ '#.env#' .id.conflict-b-2030-01-02.key.swo \
        config/key config.conflict-b-2030-01-02/key deep/er/token vault/a real/password; do
        put "$app/$name" secret
    done
    put "$app/.env.example" public
    put "$app/locked/file" original
    ln -s real "$app/linked"
    local flags=(--write "$app" --hide '**/.env' --hide '*.key' --hide config/key --hide "$app/deep/*/token"
        --hide vault --hide "$app/linked/password" --read-only "$app/locked/file")
    local check='exits 1 grep -r secret .; holds .env.example public; fails denied put unlocked/file changed'
    nexus-fuse trigger add later --on closed --path "$app/go" "${flags[@]}" -- bash -c "$(script <<<"$check; put seen yes")"
    start_inside "${flags[@]}" <<END
echo started
wait_until test -e go
$check
END
    cd "$app" || return
    mv config conf
    mv deep/er deep/est
    mv deep high
    mv vault safe
    mv locked unlocked
    put go now
    wait "$running"
    wait_until holds seen yes
}

git_commits_under_protect_git() {
    repository ~/library
    repository "$app"
    git -C "$app" submodule -q add ~/library libs/logs
    git -C "$app" commit -qm submodule
    git -C "$app" worktree add -q linked -b linked
    git init -q --bare "$app/origin"
    git -C "$app" remote add origin "$app/origin"
    inside --write "$app" --read ~/.gitconfig --protect-git <<'END'
quietly() { has '()' "($(git "$@" 2>&1 >/dev/null))"; }
commit() { put "$1" "$2"; quietly add "$1"; quietly commit -qm "$2"; }
for dir in . libs/logs linked; do (cd $dir; commit file "changed in $dir"); done
quietly commit -q --amend -m amended file
quietly switch -qc topic
commit topic one
commit topic two
quietly switch -q main
# Within one second, a plain cherry-pick would make the very commit that it picks.
quietly cherry-pick -x topic~
quietly revert --no-edit HEAD
fails CONFLICT git merge linked
quietly merge --abort
git merge -q --no-edit topic
put file stashed
quietly stash -q
quietly stash pop -q
quietly reset -q --hard
quietly tag -am tag v1
quietly notes add -m note
quietly push -q origin main
quietly fetch -q origin
quietly gc -q
for command in 'config a.b c' 'remote add a b' 'init a' 'init --bare b' 'clone origin c' 'worktree add d' \
    'rebase linked' 'cherry-pick linked~ linked' 'bisect start' 'sparse-checkout set data' 'submodule deinit -f libs/logs'; do
    read -ra words <<<"$command"
    git "${words[@]}" >/tmp/out 2>&1 || true
    grep -qiE "denied|could not|couldn't|cannot" /tmp/out || { echo "git $command: $(cat /tmp/out)" >&2; false; }
done
END
    git -C "$app" fsck
    [ "$(git -C "$app/origin" rev-parse main)" = "$(git -C "$app" rev-parse main)" ]
}

# Makes repositories of every kind in $1, and enters it. The file "guarded" lists what their git could be made to run.
guarded_repositories() {
    repository ~/library
    repository "$1"
    cd "$1" || return
    git submodule -q add ~/library libs/logs
    git worktree add -q linked -b linked
    git init -q --bare origin
    repository nested
    put scripts/check true
    put tools/clean cat
    put settings/shared '[include] path = more'
    ln -s ../../scripts/check .git/hooks/pre-commit
    git config include.path ../settings/shared
    git config filter.a.clean 'sh tools/clean'
    git -C nested config core.hooksPath "$1/nested/.husky/_"
    git -C libs/logs config core.hooksPath own-hooks
    git config --global core.hooksPath .user-hooks
    echo .git/{config,config.worktree,commondir,hooks/new,info/attributes,objects/info/alternates,unknown} \
        .git/modules/libs/logs/{config,hooks/new} .git/modules/new/config .git/worktrees/linked/{commondir,gitdir} \
        .git/rebase-merge/git-rebase-todo {libs/logs,linked,data}/.git {origin,nested/.git}/{config,hooks/new} data/HEAD \
        scripts/check tools/clean settings/{shared,more} nested/.husky/pre-commit libs/logs/own-hooks/new .user-hooks/new >guarded
}

protect_git_leaves_nothing_for_the_owners_git_to_run() {
    guarded_repositories "$app"
    local check
    check=$(script <<'END'
for name in $(cat guarded); do
    if put $name changed 2>/dev/null; then echo "wrote $name" >&2; false; fi
done
fails denied mkdir data/.git
fails denied ln -s ../origin data/.git
fails denied ln -s ../../scripts/check .git/logs/link
for name in .git .git/HEAD .git/objects .git/logs origin/HEAD linked/.git settings scripts nested; do
    fails denied python3 -c 'import os, sys; os.rename(sys.argv[1], "moved")' $name
done
fails denied rm origin/HEAD
put scripts/other changed
END
    )
    nexus-fuse run --write . --protect-git -- bash -c "$check"
    printf '%s\n' 'write = ["."]' 'protect_git = true' >~/profile.toml
    nexus-fuse run --profile ~/profile.toml --branch try -- bash -c "$check"
    nexus-fuse job submit --protect-git --wait -- bash -c "$check"
    nexus-fuse agent add careful --write . --protect-git
    has protected "$(nexus-fuse agent show careful)"
    fails --protect-git nexus-fuse why agent:careful write .git/config
    nexus-fuse run --agent careful -- bash -c "$check"

    # Each run and each job reads the configuration anew, also that of a repository above its paths.
    git config core.hooksPath data/hooks
    check=$(script <<<'fails denied mkdir $app/data/hooks')
    nexus-fuse run --agent careful -- bash -c "$check"
    nexus-fuse job submit --agent careful --wait -- bash -c "$check"
    nexus-fuse run --write data --protect-git -- bash -c "$check"
    git config core.hooksPath /mnt/host/hooks
    warns 'does not cover the hooks directory /mnt/host/hooks' --write . --protect-git
}

