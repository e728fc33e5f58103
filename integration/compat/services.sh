#!/usr/bin/env bash
# Shell functions for the scripts that run in `isolated`. $DAEMON serves the volumes, and $CLIENT runs all other commands.

# shellcheck disable=SC2034 # For the scripts that read this file.
POSTGRES_URL='postgres://postgres@/postgres?host=/var/opt/pg'

set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO, called from lines ${BASH_LINENO[*]}" >&2' ERR
# Only root may have installed programs elsewhere, and a job records its PATH.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/var/opt
unset "${!NEXUS_@}"
# Remote mounts log there.
mount -t tmpfs logs /var/log

nexus() { "$CLIENT" "$@"; }
mount_volume() { "$DAEMON" mount "/var/opt/$1.mnt" --data "/var/opt/$1" -o noatime "${@:2}"; }
equal() { [ "$1" = "$2" ] || { echo "line ${BASH_LINENO[0]}: expected '$2', got '$1'" >&2; return 1; }; }
# Checks that a command fails, with the message $1.
refused() {
    local output
    if output=$("${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then
        echo "${*:2}: expected to fail with '$1', got '$output'" >&2
        return 1
    fi
}
# shellcheck source=integration/polling/polling.sh
. "${BASH_SOURCE[0]%/*}/../polling/polling.sh"
WAIT_SECONDS=${WAIT_SECONDS:-240} POLL_SECONDS=0.05

# Runs the program $1 from now on, as $DAEMON and $CLIENT, with its clock moved by $2 seconds.
use_with_clock() {
    local faketime
    mapfile -t faketime < <(find /usr/lib* -maxdepth 3 -name libfaketimeMT.so.1)
    [ -e "${faketime[0]-}" ] || { echo "libfaketime is not installed" >&2; return 1; }
    printf '#!/bin/sh\nLD_PRELOAD=%s FAKETIME=%+d FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 exec %q "$@"\n' \
        "${faketime[0]}" "$2" "$1" >/var/opt/program
    chmod +x /var/opt/program
    CLIENT=/var/opt/program DAEMON=/var/opt/program
}

start_postgres() {
    local programs
    programs=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
    PATH+=:$programs
    export PGHOST=/var/opt/pg PGUSER=postgres
    install -d -o postgres "$PGHOST"
    runuser -u postgres -- initdb --no-sync --auth trust --encoding UTF8 --locale C -D "$PGHOST/data" >/dev/null
    runuser -u postgres -- pg_ctl --silent -D "$PGHOST/data" -l "$PGHOST/log" start \
        -o "-F -h '' -k $PGHOST --shared_buffers=16MB --dynamic_shared_memory_type=mmap"
}

# Gives the volume that is mounted at team.mnt some of every kind of record, and writes tokens beside it.
populate_services() (
    cd team.mnt
    mkdir -p app/data docs inbox limited skill/greet
    seq 1 20 >app/lines
    echo kept >app/data/table
    echo secret >app/.env
    echo key >docs/tls.key
    echo 'The notice period is ninety days.' >docs/contract.md
    nexus service load event-log scheduler
    nexus log --retention 100d
    nexus job config --retention 100d

    nexus user add ann --level admin
    nexus user add bob --uid 1234
    nexus user add eve
    nexus group add legal bob
    nexus grant group:legal editor docs
    nexus grant eve viewer inbox
    nexus agent add reviewer --for bob --read docs --hide '**/*.key'
    nexus oidc add corp --issuer https://login.invalid --audience nexus
    umask 077
    for who in user:ann user:bob agent:reviewer; do
        nexus token create $who --label recorded >"../${who#*:}.token"
    done
    nexus token create eve >../revoked.token
    nexus token revoke "$(nexus token ls eve --json | grep -oP '"id": *"\K[^"]+')"
    umask 022

    nexus quota set limited --size 1M --inodes 100
    head -c 600K /dev/zero >limited/zeros
    nexus snapshot create docs signed
    echo 'It was amended.' >>docs/contract.md
    nexus snapshot auto limited --every 1d --keep 7d

    mkdir project
    seq 1 20 >project/lines
    echo old >project/renamed-later
    nexus branch create project feature --at ../feature.mnt --quota 10M
    sed -i 's/^2$/two/' ../feature.mnt/lines
    mv ../feature.mnt/renamed-later ../feature.mnt/renamed
    echo new >../feature.mnt/added
    nexus umount ../feature.mnt
    sed -i 's/^19$/nineteen/' project/lines

    nexus run --agent fixer --write app --hide '**/.env' -- \
        sh -ec 'cd app; rm -r data; sed -i s/^5$/five/ lines; echo junk >junk'
    echo mine >app/TODO

    nexus hook add keep-keys --on pre-delete --path "$PWD/docs/*.key" --deny-if true
    echo '! test -e forbidden' >../check.sh
    nexus hook add tests --on pre-merge --path "$PWD/project" -- sh /var/opt/check.sh
    rm ../check.sh
    nexus index add docs
    printf -- '---\nname: greet\ndescription: Greets. Use it first.\n---\nSay hello.\n' >skill/greet/SKILL.md
    nexus skill add skill/greet --approve

    mkdir out
    nexus job submit --wait --write out -- sh -ec 'echo printed; echo first >out/first'
    refused 'dead' nexus job submit --wait --write out -- sh -ec 'cp out/input out/retried'
    nexus job config --concurrency 0
    nexus job submit --key once --write out -- sh -ec 'echo queued >out/queued'
    nexus trigger add copy --on closed --path "$PWD/inbox" --read inbox --write out -- sh -ec 'cp inbox/letter out/'
    nexus trigger add leap --cron '0 0 29 2 *' --missed skip --write out -- true
)

# Writes what the volume at team.mnt reports about its records into the directory $1, one file for each command.
list_records() {
    local query
    for query in 'user ls' 'group ls' 'token ls' 'oidc ls' 'agent ls' 'grants team.mnt/docs' 'snapshot ls --all' 'snapshot auto' \
        'branch ls' 'quota ls' 'hook ls' 'job ls' 'job show 1' 'trigger ls' 'skill ls' 'log'; do
        # shellcheck disable=SC2086 # A query has several words.
        nexus $query --json --mount team.mnt >"$1/${query//[ \/]/-}.json"
    done
}

# The values in a file of JSON, without ages, and without the run in a note's advice.
values() { python3 "${BASH_SOURCE[0]%/*}/output_keys.py" values "${1##*/}" <"$1" | sed -E '/age_sec /d; s/(nexus-fuse [a-z]+) --run [0-9]+/\1/g' | LC_ALL=C sort; }

# Checks that every value in the directory `recorded` is in `reported` too.
compare_records() {
    local file
    for file in recorded/*.json; do
        values "$file" >old
        values "reported/${file#*/}" >new
        equal "$(LC_ALL=C comm -23 old new)" ''
    done
}

# Uses everything that populate_services has made.
use_services() (
    cd team.mnt
    local socket=(--mount /var/opt/team.mnt)
    nexus log --verify

    equal "$(NEXUS_TOKEN=$(cat ../bob.token) nexus whoami)" 'user:bob (agent)'
    NEXUS_TOKEN=$(cat ../revoked.token) refused 'permission denied' nexus whoami
    equal "$(NEXUS_TOKEN=$(cat ../reviewer.token) nexus ls "${socket[@]}" /docs)" contract.md
    "$DAEMON" mount /var/opt/bob.mnt --data /var/opt/team --as bob
    equal "$(ls ../bob.mnt)" docs
    echo 'by bob' >../bob.mnt/docs/note
    refused 'not permitted' rm ../bob.mnt/docs/tls.key
    nexus group remove legal bob
    refused '' cat ../bob.mnt/docs/note
    nexus umount ../bob.mnt

    refused 'quota exceeded' dd if=/dev/zero of=limited/more bs=600K count=1 conv=fsync
    equal "$(cat docs/.snapshots/signed/contract.md)" 'The notice period is ninety days.'
    nexus diff signed | grep -x '+It was amended.'
    nexus snapshot restore signed docs/contract.md
    cmp docs/contract.md docs/.snapshots/signed/contract.md
    nexus search ninety | grep contract.md

    nexus branch mount feature ../feature.mnt
    touch ../feature.mnt/forbidden
    refused 'tests' nexus merge feature
    rm ../feature.mnt/forbidden
    nexus umount ../feature.mnt
    nexus merge feature
    equal "$(cat project/{added,renamed}; ls project)" "$(printf '%s\n' new old added lines renamed)"
    seq 1 20 | sed 's/^2$/two/; s/^19$/nineteen/' | cmp - project/lines
    nexus branch rm feature

    nexus undo --agent fixer
    equal "$(cat app/{data/table,TODO,.env}; ls app)" "$(printf '%s\n' kept mine secret TODO data lines)"
    seq 1 20 | cmp - app/lines
    equal "$(nexus run --agent clerk --read docs -- ls .agents/skills)" greet

    equal "$(nexus job logs 1)" printed
    echo input >out/input
    nexus job config --concurrency 4
    nexus job retry 2
    nexus job wait 2
    nexus job wait 3
    echo letter >inbox/letter
    wait_until test -e out/letter
    equal "$(cat out/{first,retried,queued,letter} | xargs)" 'first input queued letter'

    nexus log --agent fixer | grep -w junk
    nexus log --user bob | grep -w note
    nexus log --verify
)
