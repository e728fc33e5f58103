#!/usr/bin/env bash
# The cases of units.rs. The argument names one.
# shellcheck source=integration/suites/snapshots/site.sh
source "$(dirname "$0")/site.sh"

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
    prepare_way_back before
    new_branch try
    in_branch sql app.db "insert into t values ('branch')" killed
    sql app.db "insert into t values ('parent')"
    refuses $'conflict\tapp.db\t' merge try
    refuses $'conflict\tapp.db\t' merge try --all
    rows 'base parent'
    nexus merge try --theirs app.db
    rows 'base branch'
    nexus "${way_back[@]}" app.db
    # Difference: The way back
    # The snapshot is older than the parent's row, whereas undo returns to the moment before the merge.
    if is_tracked; then rows 'base parent'; else rows base; fi
}

an_open_database_is_not_changed() {
    local mode
    for mode in wal delete; do
        rm -f app.db*
        sql app.db "pragma journal_mode = $mode; create table t (who); insert into t values ('base')"
        new_branch "$mode"
        in_branch sql app.db "insert into t values ('branch')"
        prepare_way_back "before-$mode"
        hold_database
        refuses 'app.db": it is in use' merge "$mode"
        release_database
        nexus merge "$mode"
        hold_database
        refuses 'app.db": it is in use' "${way_back[@]}"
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
    new_branch try
    in_branch put a changed
    in_branch git commit -qam branch
    touch -d 2001-01-01 long
    git status
    nexus merge try --all
    log 'branch base'

    in_branch git commit -q --allow-empty -m second
    git tag mine
    refuses $'conflict\t.git\t' merge try --all
    nexus merge try --all --ours
    log 'branch base' --all
    git fsck --strict
}

commits_are_copied_from_loose_objects_and_packs() {
    local format round
    for format in sha1 sha256; do
        rm -rf .git
        repository --object-format=$format
        git gc -q
        new_branch $format
        has 'no new commits' "$(nexus merge $format --commits)"
        for round in offsets ids loose; do
            in_branch eval "echo $round >>long; git commit -qam $round"
            [ $round != offsets ] || in_branch git repack -qadf
            [ $round != ids ] || in_branch git -c repack.useDeltaBaseOffset=false repack -qadf
            has 'has git commits' "$(nexus merge $format --dry-run 2>&1)"
            has 'would copy 1 commit' "$(nexus merge $format --commits --dry-run)"
            has "git merge refs/nexus/$format" "$(nexus merge $format --commits)"
            git pack-refs --all
        done
        in_branch git checkout -qb 'side/x;y' HEAD~
        in_branch git commit -q --allow-empty -m side
        in_branch git checkout -q main
        has "git merge 'refs/nexus/$format@side-x;y'" "$(nexus merge $format --commits)"
        has 'copied already' "$(nexus merge $format --commits)"
        [ -z "$(git status --short)" ]
        log base
        git fsck --strict
        git verify-pack .git/objects/pack/*.idx
        git merge -q "refs/nexus/$format"
        log 'loose ids offsets base'
        in_branch cat long | cmp long -
    done
}

# shellcheck disable=SC2317 # in_branch calls the inner functions.
damaged_or_unsafe_commits_are_refused() {
    repository
    new_branch try
    local before blob file tree
    before=$(find .git -type f | sort | xargs cksum)
    commit_tree() { git update-ref HEAD "$(git commit-tree -m hostile "$1")"; }
    refused() { refuses "$1" merge try --commits; [ "$(find .git -type f | sort | xargs cksum)" = "$before" ]; }

    blob=$(echo new | in_branch git hash-object -w --stdin)
    file=.git/objects/${blob:0:2}/${blob:2}
    tree=$(printf '100644 blob %s\tnew\n' "$blob" | in_branch git mktree)
    in_branch commit_tree "$(printf '40000 tree %s\t.GIT\n' "$tree" | in_branch git mktree)"
    refused 'unsafe to check out'
    in_branch commit_tree "$tree"
    deflate() { rm -f "$2"; python3 -c 'import sys, zlib
sys.stdout.buffer.write(zlib.compress(sys.argv[1].encode() + b"\0old\n"))' "$1" >"$2"; }
    in_branch deflate 'blob 4' "$file"
    refused 'another hash'
    in_branch deflate 'blob 3' "$file"
    refused 'damaged'
    in_branch deflate 'blob 99999999999' "$file"
    refused 'limit'
    in_branch rm -f "$file"
    refused "object $blob is missing"

    # What the branch has configured is never run, and what it has done to an existing object stays there.
    echo new | in_branch git hash-object -w --stdin
    blob=$(git rev-parse HEAD:a)
    in_branch commit_tree "$(printf '100644 blob %s\ta\n40000 tree %s\td\n' "$blob" "$tree" | in_branch git mktree)"
    file=.git/objects/${blob:0:2}/${blob:2}
    in_branch deflate 'blob 4' "$file"
    in_branch git config core.fsmonitor "touch $OUTSIDE/ran"
    nexus merge try --commits
    [ ! -e "$OUTSIDE/ran" ]
    has one "$(git show refs/nexus/try:a)"
    git fsck --strict
}

"$1"
