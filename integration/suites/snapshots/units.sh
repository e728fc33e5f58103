#!/usr/bin/env bash
# The cases of units.rs. The argument names one, which runs in a directory of a mounted volume.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
export GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_NAME=test GIT_{AUTHOR,COMMITTER}_EMAIL=test@example.com

n() { "$PROGRAM" "$@"; }
has() { [[ $2 == *"$1"* ]] || { echo "expected '$1' in: $2" >&2; return 1; }; }
fails() {
    local text
    if text=$("${@:2}" 2>&1); then echo "succeeded: ${*:2}" >&2; return 1; fi
    has "$1" "$text"
}
# Creates the branch $1 of this directory, and sets $branch to its mount point.
fork() { branch=$OUTSIDE/$1; n branch create . "$1" --at "$branch"; }

# Runs the statements $2 on the database $1. With a third argument, it ends as if killed, and leaves the journal.
sql() {
    python3 -c 'import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript(sys.argv[2])
os._exit(0) if sys.argv[3:] else db.close()' "$@"
}
# Checks that a copy of app.db is intact and has the rows $1.
rows() {
    mkdir "$OUTSIDE/copy"
    cp app.db* "$OUTSIDE/copy"
    has "(ok $1)" "($(python3 -c 'import sqlite3, sys
db = sqlite3.connect(sys.argv[1])
print(*(row[0] for query in ["pragma integrity_check", "select * from t"] for row in db.execute(query)))' "$OUTSIDE/copy/app.db"))"
    rm -r "$OUTSIDE/copy"
}

a_database_is_merged_and_restored_with_its_journal() {
    echo '*-wal' >.gitignore
    sql app.db "pragma journal_mode = wal; create table t (who); insert into t values ('base')"
    n snapshot create . before
    fork try
    sql "$branch/app.db" "insert into t values ('branch')" killed
    sql app.db "insert into t values ('parent')"
    fails $'conflict\tapp.db\t' n merge try
    fails $'conflict\tapp.db\t' n merge try --all
    rows 'base parent'
    n merge try --theirs app.db
    rows 'base branch'
    n snapshot restore before app.db
    rows base
}

an_open_database_is_not_changed() {
    local mode
    for mode in wal delete; do
        rm -f app.db*
        sql app.db "pragma journal_mode = $mode; create table t (who); insert into t values ('base')"
        fork "$mode"
        sql "$branch/app.db" "insert into t values ('branch')"
        n snapshot create . "before-$mode"
        hold_database
        fails 'app.db": it is in use' n merge "$mode"
        release_database
        n merge "$mode"
        hold_database
        fails 'app.db": it is in use' n snapshot restore "before-$mode"
        release_database
        rows 'base branch'
    done
}
hold_database() {
    coproc python3 -c 'import sqlite3
db = sqlite3.connect("app.db")
print(db.execute("select * from t").fetchall(), flush=True)
input()
db.close()'
    holder=$!
    read -r -u "${COPROC[0]}"
}
release_database() { echo >&"${COPROC[1]}"; wait "$holder"; }

repository() { git init -q -b main "$@"; seq 2000 >long; git add .; git commit -qm base; }
log() { has "($1)" "($(git log --format=%s "${@:2}" | xargs))"; }

git_status_is_no_change_of_a_repository() {
    repository
    fork try
    echo changed >"$branch/a"
    git -C "$branch" commit -qam branch
    touch -d 2001-01-01 long
    git status
    n merge try --all
    log 'branch base'

    git -C "$branch" commit -q --allow-empty -m second
    git tag mine
    fails $'conflict\t.git\t' n merge try --all
    n merge try --all --ours
    log 'branch base' --all
    git fsck --strict
}

commits_are_copied_from_loose_objects_and_packs() {
    local format round
    for format in sha1 sha256; do
        rm -rf .git
        repository --object-format=$format
        git gc -q
        fork $format
        has 'no new commits' "$(n merge $format --commits)"
        for round in offsets ids loose; do
            echo $round >>"$branch/long"
            git -C "$branch" commit -qam $round
            [ $round != offsets ] || git -C "$branch" repack -qadf
            [ $round != ids ] || git -C "$branch" -c repack.useDeltaBaseOffset=false repack -qadf
            has 'has git commits' "$(n merge $format --dry-run 2>&1)"
            has 'would copy 1 commit' "$(n merge $format --commits --dry-run)"
            has "git merge refs/nexus/$format" "$(n merge $format --commits)"
            git pack-refs --all
        done
        git -C "$branch" checkout -qb 'side/x;y' HEAD~
        git -C "$branch" commit -q --allow-empty -m side
        git -C "$branch" checkout -q main
        has "git merge 'refs/nexus/$format@side-x;y'" "$(n merge $format --commits)"
        has 'copied already' "$(n merge $format --commits)"
        [ -z "$(git status --short)" ]
        log base
        git fsck --strict
        git verify-pack .git/objects/pack/*.idx
        git merge -q "refs/nexus/$format"
        log 'loose ids offsets base'
        cmp long "$branch/long"
    done
}

damaged_or_unsafe_commits_are_refused() {
    repository
    fork try
    local before blob file tree
    before=$(find .git -type f | sort | xargs cksum)
    agent() { git -C "$branch" "$@"; }
    commit_tree() { agent update-ref HEAD "$(agent commit-tree -m hostile "$1")"; }
    refused() { fails "$1" n merge try --commits; [ "$(find .git -type f | sort | xargs cksum)" = "$before" ]; }

    blob=$(echo new | agent hash-object -w --stdin)
    file=$branch/.git/objects/${blob:0:2}/${blob:2}
    tree=$(printf '100644 blob %s\tnew\n' "$blob" | agent mktree)
    commit_tree "$(printf '40000 tree %s\t.GIT\n' "$tree" | agent mktree)"
    refused 'unsafe to check out'
    commit_tree "$tree"
    deflate() { rm -f "$file"; python3 -c 'import sys, zlib
sys.stdout.buffer.write(zlib.compress(sys.argv[1].encode() + b"\0old\n"))' "$1" >"$file"; }
    deflate 'blob 4'
    refused 'another hash'
    deflate 'blob 3'
    refused 'damaged'
    deflate 'blob 99999999999'
    refused 'limit'
    rm "$file"
    refused "object $blob is missing"

    # What the branch has configured is never run, and what it has done to an existing object stays there.
    echo new | agent hash-object -w --stdin
    blob=$(git rev-parse HEAD:a)
    commit_tree "$(printf '100644 blob %s\ta\n40000 tree %s\td\n' "$blob" "$tree" | agent mktree)"
    file=$branch/.git/objects/${blob:0:2}/${blob:2}
    deflate 'blob 4'
    agent config core.fsmonitor "touch $OUTSIDE/ran"
    n merge try --commits
    [ ! -e "$OUTSIDE/ran" ]
    has one "$(git show refs/nexus/try:a)"
    git fsck --strict
}

"$1"
