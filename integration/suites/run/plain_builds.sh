#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about `--plain-builds`.

# Enters a project that ignores the usual build directories, and has built one.
built_project() {
    new_project
    printf '%s\n' node_modules target .venv >>.gitignore
    git commit -qam ignore
    put node_modules/old/index.js old
}

is_plain() { lacks fuse "$(stat -f -c %T "$1")"; }
is_in_view() { has fuse "$(stat -f -c %T "$1")"; }

# Like `inside`, with the flag and the two functions above.
with_plain_builds() { { declare -f is_plain is_in_view; cat; } | inside --plain-builds "$@"; }

tracked_plain_builds_follow_their_names() {
    built_project
    with_plain_builds --preset shell 2>/tmp/said <<'END'
is_plain node_modules
is_in_view src
holds node_modules/old/index.js old
fails 'not empty' rmdir node_modules
rm -rf node_modules
[ ! -e node_modules ]
(umask 027; mkdir -p node_modules/new/node_modules)
is_plain node_modules
[ "$(stat -c %a node_modules)" = 750 ]
fails 'File exists' mkdir node_modules
put node_modules/.bin/tool 'echo tool'
chmod +x node_modules/.bin/tool

# Cargo prepares its directory under another name.
put targetXYZ/CACHEDIR.TAG tag
mv targetXYZ target
is_plain target
holds target/CACHEDIR.TAG tag
mv target moved
is_in_view moved
holds moved/CACHEDIR.TAG tag

# A package of a monorepo, by a descriptor and through a link.
mkdir -p packages/one
ln -s packages/one link
python3 -c 'import os; os.mkdir("target", dir_fd=os.open("packages/one", os.O_RDONLY)); os.mkdir("link/.venv")'
is_plain packages/one/target
is_plain packages/one/.venv
rm -r packages link
mkdir /tmp/target
rmdir /tmp/target
sed -i s/two/2/ src/auth.rs
END
    has 'nothing in build directories is hidden, held, logged or undone' "$(cat /tmp/said)"
    has 'ignored files that you may run have changed: node_modules/.bin/tool' "$(cat /tmp/said)"
    lacks 'leaves out' "$(cat /tmp/said)"
    has 'changes in build directories are not shown' "$(nexus-fuse diff 2>&1)"
    lacks tool "$(nexus-fuse log --run 1)"
    has 'install or build again' "$(nexus-fuse undo 2>&1)"
    [ -z "$(git status --porcelain)" ]
    holds node_modules/.bin/tool 'echo tool'

    # The owner deletes a plain directory while a sandbox has it.
    nexus-fuse run --preset shell --plain-builds --detach box
    nexus-fuse exec box -- test -e node_modules/.bin/tool
    rm -r node_modules
    nexus-fuse exec box -- bash -ec 'test ! -e node_modules; mkdir node_modules; echo again >node_modules/file'
    lacks fuse "$(nexus-fuse exec box -- stat -f -c %T node_modules)"
    holds node_modules/file again

    # The owner gives it another purpose.
    mv node_modules site
    put site/.env secret
    wait_until nexus-fuse exec box -- sh -c 'stat -f -c %T site | grep fuse'
    fails 'No such file' nexus-fuse exec box -- cat site/.env
    has 'which was renamed outside the run' "$(nexus-fuse stop box 2>&1)"
}

tracked_plain_builds_expose_nothing() {
    built_project
    put config/.env secret
    put config/settings text
    put hidden/target/.env secret
    put guarded/target/.envrc 'echo direnv'
    put tracked/target/source text
    put linked/target/other text
    ln .env linked/target/key
    put nested/target/clone/.git/config ''
    git add -f tracked
    with_plain_builds --preset shell 2>/tmp/said <<'END'
for dir in hidden guarded tracked linked nested; do is_in_view $dir/target; done
fails 'No such file' cat hidden/target/.env

# Only the owner's rules count.
echo .next >>.gitignore
mkdir .next
is_in_view .next

# What the run has found elsewhere stays under its rules.
if mv config target; then
    is_in_view target
    fails '' cat target/.env
    mv target config
fi
put outer/inner/file text
mv src outer/inner
mv outer .venv
is_in_view .venv

# A descriptor from before the mount leads below it.
mkdir next
python3 - <<'PYTHON'
import errno, os
below = os.open("next", os.O_RDONLY)
os.rename("next", "target")
for move in os.rename, os.link:
    for source in "README", "config":
        try:
            move(source, "moved", dst_dir_fd=below)
        except OSError as error:
            assert error.errno in (errno.EXDEV, errno.EPERM, errno.ESTALE, errno.EACCES), error
        else:
            raise SystemExit(f"{source} has crossed the boundary")
PYTHON
is_plain target
lists target
fails '' ln README node_modules/link
ln -s ../.env node_modules/link
fails 'No such file' cat node_modules/link
fails 'No such file' cat node_modules/../.env
fails Read-only mkdir /target
mkdir .git/hooks/target
END
    has 'leaves out 2 other folders' "$(cat /tmp/said)"
    has "leaves out .next: the project's .gitignore files did not ignore it" "$(cat /tmp/said)"
    has 'leaves out target: the run has moved config there' "$(cat /tmp/said)"
    [ ! -e .git/hooks/target ]
    nexus-fuse undo
    holds config/.env secret
    holds src/auth.rs $'one\ntwo\nthree\nfour\nfive'
}

tracked_plain_builds_yield_to_rules() {
    built_project
    put web/node_modules/key secret
    local flags
    for flags in '--branch side' '--quota 10M' '--hide *.key' '--read-only **/generated'; do
        read -ra flags <<<"$flags"
        with_plain_builds --preset shell "${flags[@]}" 2>/tmp/said <<<'is_in_view node_modules; mkdir target; is_in_view target; rmdir target'
        has '--plain-builds is off, because' "$(cat /tmp/said)"
    done
    with_plain_builds --preset shell --hide "$PWD/web/node_modules/*" 2>/tmp/said <<'END'
is_plain node_modules
is_in_view web/node_modules
fails 'No such file' cat web/node_modules/key
END
    has 'leaves out web/node_modules: --read, --hide or --read-only applies there' "$(cat /tmp/said)"
}

plain_builds_are_off_in_a_volume() {
    put "$app"/.gitignore target
    put "$app"/target/out text
    with_plain_builds --write "$app" 2>/tmp/said <<<'is_in_view $app/target'
    has '--plain-builds is off, because it applies only to tracked directories' "$(cat /tmp/said)"
}

tracked_plain_builds_are_suggested_once_and_saved() {
    built_project
    local build='for number in {1..35}; do echo text >node_modules/$number; sleep 0.1; done'
    lacks plain-builds "$(inside --preset shell 2>&1 <<<'put node_modules/one text')"
    has "nexus-fuse allow $project --plain-builds --save" "$(inside --preset shell 2>&1 <<<"$build")"
    lacks plain-builds "$(inside --preset shell 2>&1 <<<"$build")"

    nexus-fuse allow . --plain-builds --save
    lacks fuse "$(nexus-fuse run --preset shell -- stat -f -c %T node_modules)"
    nexus-fuse allow . --plain-builds --forget
    has fuse "$(nexus-fuse run --preset shell -- stat -f -c %T node_modules)"
}

tracked_plain_builds_need_few_requests_and_nest() {
    built_project
    mkdir tree
    for number in $(seq 200); do echo "text $number" >"tree/$number"; done
    tar -cf tree.tar tree
    nexus-fuse run --preset shell --plain-builds --nested --detach box
    costs 1 40 'tar -xf tree.tar -C node_modules; cat node_modules/tree/* >/dev/null'
    costs 1 60 'rm -r node_modules; mkdir node_modules; tar -xf tree.tar -C node_modules'
    nexus-fuse exec box -- bwrap --unshare-user --unshare-pid --ro-bind / / --proc /proc --bind . "$PWD" \
        sh -ec 'touch node_modules/nested; mkdir target; touch target/nested; rm -r target'
    [ -e node_modules/nested ]
    # The supervisor has no more rights than the caller.
    fails Read-only nexus-fuse exec box -- bwrap --unshare-user --ro-bind / / mkdir .venv
    nexus-fuse stop box
}

tracked_cargo_works_with_plain_builds() {
    built_project
    cargo new -q --vcs none hello
    with_plain_builds --preset shell <<'END'
cd hello
for _ in 1 2; do
    cargo clean -q
    [ ! -e target ]
    cargo build -q --offline
    is_plain target
done
has 'Fresh hello' "$(cargo build -v --offline 2>&1)"
END
    has 'Hello, world!' "$(hello/target/debug/hello)"
}
