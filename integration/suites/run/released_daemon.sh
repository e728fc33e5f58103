#!/usr/bin/env bash
# A user installs the current build while the private daemon of a release is running, works on, and then replaces that daemon.
# usage: integration/compat/isolated bash released_daemon.sh RELEASED_BINARY CURRENT_BINARY
# shellcheck source=integration/compat/services.sh
. "$(dirname "$0")/../../compat/services.sh"
RELEASED=$1 CLIENT=$2
unset "${!XDG_@}" "${!GIT_@}"
export HOME=/var/opt/home LC_ALL=C
VOLUME=$HOME/.local/state/nexus/.private/volume
SAID=/var/opt/said
WORK='test ! -e .env; rm notes; echo agent >>lines; echo new >added; git add added; git commit -qam work'

daemon() { sed -n 's/^pid //p' "$VOLUME/LOCK"; }
is_0_2_0() { [ "$("$RELEASED" --version)" = 'nexus-fuse 0.2.0' ]; }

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
advice="then run \`kill $old_daemon\`"

for name in new new-for-later; do
    project $name
    if is_0_2_0; then
        nexus run --preset shell -- sh -ec "$WORK; ! touch .git/hooks/pre-commit" 2>&1 | tee $SAID
        grep -q 'too old to hold changes' $SAID
        grep -qF "$advice" $SAID
    else
        nexus run --preset shell -- sh -ec "$WORK; echo held >.git/hooks/pre-commit"
        test ! -e .git/hooks/pre-commit
        nexus diff --held | grep pre-commit
        nexus timeline --step 1 | grep notes
    fi
done
review_and_undo old
review_and_undo new
nexus runs --json 2>$SAID | python3 -m json.tool >/dev/null
if is_0_2_0; then equal "$(grep -cF "$advice" $SAID)" 1; fi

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

# What the daemon cannot do is refused with advice that fits it, and changes nothing.
cd "$HOME/new-for-later" || exit
if is_0_2_0; then
    for command in timeline 'undo --step 1' 'undo --force lines' 'diff --step 1' 'diff --held' accept 'show lines' 'runs --drop 1' \
        'run --branch frozen --frozen -- touch ran' 'run --project . --no-read-log -- touch ran' \
        'run --project . --no-read-log --detach refused' 'run --project . --mask .env -- touch ran'; do
        # shellcheck disable=SC2086 # A command has several words.
        if nexus $command >$SAID 2>&1 || ! grep -qF "$advice" $SAID || grep -qE '0\.1\.0|0\.2\.0 or later|restart' $SAID; then
            echo "$command: $(cat $SAID)" >&2
            exit 1
        fi
    done
fi
equal "$(git status --porcelain)" '?? .env'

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
