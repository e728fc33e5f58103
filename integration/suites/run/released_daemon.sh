#!/usr/bin/env bash
# A user installs the current build while the private daemon of the last release is running, works on, and then replaces that daemon.
# usage: integration/compat/isolated bash released_daemon.sh RELEASED_BINARY CURRENT_BINARY
# shellcheck source=integration/compat/services.sh
. "$(dirname "$0")/../../compat/services.sh"
RELEASED=$1 CLIENT=$2
unset "${!XDG_@}" "${!GIT_@}"
export HOME=/var/opt/home LC_ALL=C
VOLUME=$HOME/.local/state/nexus/.private/volume
WORK='test ! -e .env; rm notes; echo agent >>lines; echo new >added; git add added; git commit -qam work'

daemon() { sed -n 's/^pid //p' "$VOLUME/LOCK"; }

# Enters a new repository.
project() {
    mkdir "$HOME/$1"
    cd "$HOME/$1" || return
    seq 1 9 >lines
    echo notes >notes
    git init -q -b main
    git add -A
    git commit -qm base
    echo KEY=secret >.env
}

# The owner edits a file of the project $1, and then reviews and undoes its last run.
review_and_undo() {
    cd "$HOME/$1" || return
    sed -i s/1/owner/ lines
    equal "$(nexus diff | grep '^[-+]\w' | sort | xargs)" '+agent +new -notes'
    nexus undo
    equal "$(cat ./* | xargs)" 'owner 2 3 4 5 6 7 8 9 notes'
    equal "$(git log --format=%s)" base
    git fsck --strict
}

mkdir "$HOME"
git config --global user.name Owner
git config --global user.email owner@example.com

for name in old old-for-later; do
    project $name
    "$RELEASED" run --preset shell -- sh -ec "$WORK"
done
project open
"$RELEASED" run --preset shell --detach open
old_daemon=$(daemon)

for name in new new-for-later; do
    project $name
    nexus run --preset shell -- sh -ec "$WORK; echo held >.git/hooks/pre-commit"
    test ! -e .git/hooks/pre-commit
    nexus diff --held | grep pre-commit
    nexus timeline --step 1 | grep notes
done
review_and_undo old
review_and_undo new
nexus runs --json | python3 -m json.tool >/dev/null

project detached
nexus run --preset shell --detach detached
for name in open detached; do
    cd "$HOME/$name" || exit
    equal "$(nexus exec $name -- sh -ec "$WORK; echo ended" 2>&1)" ended
    equal "$(nexus checkpoint $name)" 1
    nexus stop $name
    review_and_undo $name
done

project branches
"$RELEASED" run --branch old -- sh -c 'echo old >by-old'
nexus run --branch old -- sh -c 'echo resumed >>by-old'
nexus run --branch later -- sh -c 'echo later >by-new'
nexus merge old
equal "$(cat by-* | xargs)" 'old resumed'

cd "$HOME/new-for-later" || exit
equal "$(daemon)" "$old_daemon"
kill "$old_daemon"
flock "$VOLUME/LOCK" true
equal "$(nexus timeline 2>&1 >/dev/null)" ''
test "/proc/$(daemon)/exe" -ef "$CLIENT"
review_and_undo old-for-later
review_and_undo new-for-later
cd "$HOME/branches" || exit
nexus merge later
equal "$(cat by-new)" later

# Another installation may still have the release's command.
project last
"$RELEASED" run --preset shell -- sh -ec "$WORK"
CLIENT=$RELEASED review_and_undo last

nexus log --verify
kill "$(daemon)"
flock "$VOLUME/LOCK" true
nexus fsck --deep "$VOLUME"
