#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs that guard the speed of tracked directories. They count requests and system calls, not time.

# Enters a project with 200 files in `tree` and their archive, and starts the sandbox `box`.
costed_project() {
    new_project
    mkdir tree
    for number in $(seq 200); do echo "text $number" >"tree/$number"; done
    # Git reads the files again that are as new as its index.
    touch -d @1000 tree/*
    tar -cf tree.tar tree
    git add -A
    git commit -qm tree
    nexus-fuse run --preset shell --detach box
}

requests_so_far() {
    nexus-fuse metrics "$private" | awk '/^nexus_operation_duration_seconds_count/ && !/forget/ { sum += $NF } END { print sum }'
}

between() { (($1 <= $3 && $3 <= $2)) || { echo "$3 is not between $1 and $2" >&2; return 1; }; }

# Checks that the script $3 causes between $1 and $2 requests.
costs() {
    local before
    before=$(requests_so_far)
    nexus-fuse exec box -- bash -ec "$3"
    between "$1" "$2" $(($(requests_so_far) - before))
}

tracked_work_needs_few_requests() {
    costed_project
    # LOOKUP, CREATE, WRITE, SETATTR and RELEASE. Older kernels also ask for the directory's attributes.
    costs 1000 1300 'tar -xf tree.tar -C build'
    # Where Linux cannot be made to drop a view's names, it caches none.
    if printf '6.5\n%s\n' "$(uname -r)" | sort -VC; then
        wait_until costs 1 150 'git status -s'
        wait_until costs 400 450 'cat tree/*'
        costs 0 20 'for _ in $(seq 200); do [ ! -e tree/missing ]; done'
    fi
    nexus-fuse stop box
}

listings_so_far() {
    nexus-fuse metrics "$private" | awk '/^nexus_operation_duration_seconds_count.*readdir/ { sum += $NF } END { print sum + 0 }'
}

# Checks that few of 20 listings reach the daemon, one tick of the clock after a change.
lists_from_the_cache() {
    local before
    before=$(listings_so_far)
    nexus-fuse exec box -- bash -ec 'mktemp -p src; sleep 0.05; for _ in {1..20}; do : src/*; done'
    between 1 10 $(($(listings_so_far) - before))
}

tracked_listings_stay_cached_after_own_changes() {
    new_project
    nexus-fuse run --preset shell --detach box
    if printf '6.5\n%s\n' "$(uname -r)" | sort -VC; then wait_until lists_from_the_cache; fi
    local number
    for number in 1 2 3; do
        has "own$number" "$(nexus-fuse exec box -- sh -c "touch src/own$number; sleep 0.02; ls src")"
        touch "src/other$number"
        has "other$number" "$(nexus-fuse exec box -- ls src)"
    done
    nexus-fuse stop box
}

tracked_directories_are_opened_without_a_request() {
    new_project
    local number
    for number in $(seq 200); do put "tree/$number/file" text; done
    touch -d @1000 tree/*/file
    git add -A
    git commit -qm tree
    nexus-fuse run --preset shell --detach box
    if printf '6.5\n%s\n' "$(uname -r)" | sort -VC; then wait_until costs 1 100 'git status -s'; fi
    nexus-fuse exec box -- python3 -c 'import os; os.fsync(os.open("tree", os.O_RDONLY))'

    # The right to list ends although the listing is cached.
    nexus-fuse exec box -- ls tree/1
    chmod 300 tree/1
    fails 'Permission denied' nexus-fuse exec box -- ls tree/1
    chmod 700 tree/1
    nexus-fuse stop box
}

# Without OPENDIR, no handle keeps a reader's listing.
tracked_listings_lose_no_entry_while_others_come_and_go() {
    new_project
    mkdir many
    touch many/{stays,goes}-with-a-name-that-fills-a-reply-soon{1..1500}
    inside --preset shell <<'END'
python3 - <<'PYTHON'
import os
seen = []
for number, entry in enumerate(os.scandir("many")):
    seen.append(entry.name)
    if entry.name.startswith("goes"):
        os.unlink(entry.path)
    if number % 100 == 0:
        open(f"many/new{number}", "w").close()
        os.listdir("many")
old = [name for name in seen if not name.startswith("new")]
assert len(old) == len(set(old)) == 3000, (len(old), len(set(old)))
PYTHON
rm -r many
END
}

# Writes the system calls $1 that the private daemon makes during the command $2... to /tmp/calls.
with_daemon_traced() {
    rm -f /tmp/attached /tmp/thread.*
    strace -ff -y -o /tmp/thread -e trace="$1" -p "$(private_pid)" 2>/tmp/attached &
    local tracer=$!
    wait_until grep attached /tmp/attached
    "${@:2}"
    kill $tracer
    wait $tracer || true
    cat /tmp/thread.* >/tmp/calls
}

is_synced_by_now() { grep -q "^fsync.*$1>" /tmp/thread.*; }

write_early_and_late() {
    nexus-fuse exec box -- sh -c 'echo text >early; echo text >twice'
    wait_until is_synced_by_now /early
    wait_until is_synced_by_now /twice
    nexus-fuse exec box -- bash -c 'echo more >>twice; mkdir -p new/dir; for name in {1..70}; do echo text >new/dir/$name; done'
    nexus-fuse stop box
    wait_until is_synced_by_now '/runs/[0-9]*/blobs'
}

tracked_runs_sync_their_own_files_and_no_others() {
    new_project
    # It keeps the daemon from exiting.
    nexus-fuse run --project . --detach idle
    local flags
    for flags in '--branch side' ''; do
        # shellcheck disable=SC2086
        nexus-fuse run --project . $flags --detach box
        with_daemon_traced fsync,syncfs write_early_and_late
        lacks syncfs "$(cat /tmp/calls)"
        between 1 1 "$(grep -c '/early>' /tmp/calls)"
        between 2 3 "$(grep -c '/twice>' /tmp/calls)"
        between 72 72 "$(grep -o '/new[^>]*>' /tmp/calls | sort -u | wc -l)"
        between 72 73 "$(grep -o '/runs/[0-9]*/blobs/[0-9]*>' /tmp/calls | sort -u | wc -l)"
    done
    nexus-fuse stop idle
}

tracked_indexes_of_any_size_are_read_once() {
    new_project
    local long
    long=$(printf '%0200d/' {1..10})
    printf "100644 $(git rev-parse :README)\t$long%s\n" {1..2200} | git update-index --index-info
    lacks index "$(nexus-fuse run --preset shell -- true 2>&1)"
    has 'git tracks the hidden file' "$(nexus-fuse run --project . --hide README -- true 2>&1)"
    rm .git/index
    lacks index "$(nexus-fuse run --project . --hide README -- true 2>&1)"

    git reset -q
    nexus-fuse run --project . --detach box
    for _ in {1..6}; do
        nexus-fuse exec box -- sh -c 'echo more >>build/out'
        nexus-fuse checkpoint box -m build
    done
    with_daemon_traced pread64 nexus-fuse timeline --run box
    # The thread that works ahead may read it meanwhile.
    between 1 2 "$(grep -c '"DIRC' /tmp/calls)"
    nexus-fuse stop box
}

tracked_names_that_were_absent_appear() {
    new_project
    local flags name
    for flags in '' '--branch side'; do
        # shellcheck disable=SC2086
        nexus-fuse run --preset shell $flags --detach box
        for name in src/made src/moved src/folder/file .vscode/tasks.json; do
            nexus-fuse exec box -- test ! -e $name
            if [ $name = src/moved ]; then mv src/made $name; else put $name text; fi
            # An absent name would expire by itself after five minutes.
            nexus-fuse exec box -- timeout 30 sh -c "until [ -e $name ]; do sleep 0.02; done"
        done
        # The watch reports the new file when its directory has moved already.
        nexus-fuse exec box -- test ! -e src/folder/late
        python3 -c 'import os; open("src/folder/late", "w").close(); os.rename("src/folder", "src/renamed")'
        nexus-fuse exec box -- timeout 30 sh -c 'until [ -e src/renamed/late ]; do sleep 0.02; done'
        nexus-fuse stop box
        rm -r src/moved src/renamed .vscode
    done
}

tracked_new_files_need_few_system_calls() {
    costed_project
    strace -f -y -o /tmp/trace -e trace=%file,%desc -p "$(private_pid)" 2>/tmp/attached &
    local tracer=$!
    wait_until grep attached /tmp/attached
    nexus-fuse exec box -- tar --no-same-owner --no-same-permissions -xf tree.tar -C build
    kill $tracer
    wait $tracer || true
    nexus-fuse stop box
    # The calls of the FUSE workers from one creation to the next, without FUSE's own, the audit log's and those that timers cause.
    awk 'NR == FNR { if ($2 ~ /^writev/) workers[$1]; if ($2 ~ /^read.*inotify/) watcher = $1; next }
        !($1 in workers) || $1 == watcher || $2 ~ /^(<|read\(|writev|ppoll|fcntl)|^utimensat.*journal|\.log>/ { next }
        /events\.[01]/ { next }
        { calls++ }
        /O_CREAT/ { print calls; calls = 0 }' /tmp/trace /tmp/trace | sort -n >/tmp/calls
    between 200 210 "$(wc -l </tmp/calls)"
    # The name of the program is read once for each file. A step that begins reads those of all processes.
    between 200 300 "$(grep -c 'pread64(.*/comm>' /tmp/trace)"
    between 0 10 "$(grep -c posix_acl_default /tmp/trace)"
    between 5 21 "$(sed -n 100p /tmp/calls)"
}

tracked_files_that_are_created_in_parallel_are_undone() {
    new_project
    inside --preset shell <<'END'
for writer in 1 2 3 4; do
    (
        mkdir new$writer
        for number in $(seq 40); do
            echo $writer >new$writer/$number
            echo $writer >>src/shared$number
            mv new$writer/$number new$writer/$number.done
        done
    ) &
done
wait
END
    [ "$(cat src/shared* new*/*.done | wc -l)" = 320 ]
    nexus-fuse undo
    [ -z "$(git status --porcelain)" ]

    # The owner writes to a file that the run has created and still has open.
    start_inside --preset shell <<'END'
exec 3>>notes
echo first >&3
echo
wait_until test -e go
echo last >&3
END
    echo mine >>notes
    touch go
    wait "$running"
    nexus-fuse undo || true
    has mine "$(cat notes)"
}

tracked_locks_on_new_files_end_at_close() {
    new_project
    nexus-fuse run --project . -- python3 -c '
import fcntl, os
file = open("lock", "w")
copy = os.dup(file.fileno())
fcntl.lockf(file, fcntl.LOCK_EX)
file.close()
if os.fork() == 0:
    fcntl.lockf(open("lock", "w"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    os._exit(0)
assert os.wait()[1] == 0
for number in range(50):
    for mode in "xa":
        with open(f"lock{number}", mode) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)'
}

tracked_reads_can_be_left_out_of_the_log() {
    new_project
    local work='cat README; ! cat .env; echo more >>src/auth.rs' log
    nexus-fuse run --preset shell --no-read-log -- sh -c "$work"
    log=$(nexus-fuse log --run 1)
    lacks README "$log"
    has auth.rs "$log"
    has denied "$log"
    nexus-fuse run --preset shell -- sh -c "$work"
    has README "$(nexus-fuse log --run 2)"
}

tracked_events_are_logged_once_across_a_crash() {
    new_project
    local pid state=$private/services
    created() { nexus-fuse log --run 1 | grep -c 'create.*made'; }
    start_inside --preset shell <<'END'
touch made{1..20}
echo
wait_until test ! -e made1
END
    pid=$(private_pid)
    kill -9 "$pid"
    wait_until test ! -e "/proc/$pid/exe"
    kill "$running" || true
    wait "$running" || true
    cp "$state"/events.* /tmp
    [ "$(created)" = 20 ]

    # A power cut may bring back a batch that was copied already, and tear its end.
    stop_private_daemon
    cp /tmp/events.* "$state"
    echo torn >>"$state/events.0"
    [ "$(created)" = 20 ]
    has 'were lost' "$(nexus-fuse log --op gap --mount "$private")"
}
