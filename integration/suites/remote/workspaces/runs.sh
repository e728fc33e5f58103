#!/usr/bin/env bash
# shellcheck disable=SC2016 # The confined shell expands those.
# `run --server`.

test_run_in_branch() {
    hub agent add worker --write "$HUB/app" --no-network
    fork task
    prints /work with task run -o delegate,cache --hide '**/.env' --read-only /work/docs -- sh -ec '
        pwd
        echo two >src/a
        ! cat .env || exit 1
        ! touch docs/new || exit 2
        ! grep nxs "$0" || exit 3
        ! ls "$1/other" || exit 4
        [ -z "$(ls -A /var/cache/nexus)" ]
        mkdir -p deep/er && seq 1000 >deep/er/list' "$WORK/task" "$HUB"
    is "$(hub diff task --name-status | cut -f2 | xargs)" "deep/ deep/er/ deep/er/list src/a"
    is "$(with task run --at /srv/app -- sh -c 'pwd; cat .env')" $'/srv/app\nKEY=1'
    # The agent's network rules apply, and the server logs the attempt.
    refused "" with task run -- curl -sS --max-time 10 http://denied.example/
    prints denied.example hub log --op denied
    with task run -- sh -c 'exit 7' || is $? 7
    with task run --timeout 1s -- sleep 60 || is $? 124
    refused "" with task run --quota 1M -o delegate -- dd if=/dev/zero of=large bs=1M count=3
    refused "leave out --agent" with task run --agent other -- true
    refused "no such mount option" with task run -o allow_other -- true
    prints "Server" with task run --explain -- true

    # The signal reaches the command, whose last write still arrives.
    nexus-fuse --server "$SERVER" --token-file task run -o delegate -- \
        sh -c 'trap "echo bye >last; exit 3" TERM; echo ready; while :; do sleep 0.1; done' >out &
    wait_until grep ready out
    kill $!
    wait $! || is $? 3
    is "$(with task cat /last)" bye
    hub merge task
}

test_steps_from_inside() {
    local prompt='{"id":1,"method":"session/prompt","params":{"prompt":[{"type":"text","text":"by the editor"}]}}'
    user bob editor app
    with bob run --project /work/app --read "$WORK/bin" --acp -- sh -ec '
        read -r _; echo 1 >first; nexus-fuse checkpoint --label inside >&2; echo 2 >second' <<<"$prompt" >out
    prints "by the editor" with bob timeline
    prints inside with bob timeline
    with bob undo --step 2
    [[ -e $HUB/app/first && ! -e $HUB/app/second ]]
    hub agent add worker --write "$HUB/app"
    fork task
    refused "a workspace has no steps" with task run --read "$WORK/bin" -- nexus-fuse checkpoint
    with task run --acp -- sh -c 'cat >&2' <<<"$prompt" >out 2>said
    prints "by the editor" cat said
    prints "no step began at 1 prompt" cat said
}

test_numbered_run() {
    user bob editor app
    user eve editor app
    hub run --write "$HUB/other" -- true
    refused "--project /work/app" with bob run -- true
    refused "" with bob run --project /work/other -- true
    with bob run --project /work/app --hide '**/.env' -- sh -ec '
        echo two >src/a; rm docs/manual; ! cat .env || exit 1; ! ls /work/other'
    is "$(cat "$HUB/app/src/a")" two
    prints "+two" with bob diff
    prints docs/manual with bob log --op unlink
    prints finished with bob runs
    local number
    number=$(with bob runs --json | grep -o '"number": *[0-9]*' | tail -1 | grep -o '[0-9]*$')
    for command in diff undo; do refused "no run $number" with eve $command --run "$number"; done
    with eve run --project /work/app -- touch hers
    with bob undo --run "$number" /app/src/a
    is "$(cat "$HUB/app/src/a")$(ls "$HUB/app/docs")" one
    hub undo --run "$number"
    is "$(cat "$HUB/app/docs/manual" "$HUB/app/hers")" manual
    with bob run --agent named --project /work/app -- true
    refused "not one of yours" with eve run --agent named --project /work/app -- true

    # The server ends the run of a client that has died.
    nexus-fuse --server "$SERVER" --token-file bob run --project /work/app -- sh -c 'echo x >left; sleep 60' &
    wait_until test -e "$HUB/app/left"
    kill -KILL $!
    wait_until sh -c '! nexus-fuse runs --mount "$0" | grep running' "$HUB"
    with bob undo
    test ! -e "$HUB/app/left"
}

test_ordinary_user() {
    fork task
    mkdir home
    mknod -m 666 fuse c 10 229
    mount --bind fuse /dev/fuse
    chown -R 65534:65534 home task
    as_user() { setpriv --reuid 65534 --regid 65534 --clear-groups env HOME="$WORK/home" "$@"; }
    for round in 1 2; do
        as_user nexus-fuse --server "$SERVER" --token-file task run -o delegate,cache --env 'GIT_*' -- \
            sh -ec 'cat src/a; echo $0 >>src/log; git init -q; git add .; git commit -qm $0' $round
    done
    # A server's token is not for the private volume.
    mkdir home/project
    chown 65534 home/project
    as_user NEXUS_TOKEN_FILE="$WORK/task" timeout 30 nexus-fuse run --project home/project -- true
    kill "$(head -1 home/.local/state/nexus/.private/volume/LOCK | grep -o '[0-9]*' | head -1)"
    is "$(with task cat /src/log)" $'1\n2'
    is "$(find home -path '*blocks-1*' -perm /077)" ""
    is "$(find home -path '*blocks-1/*/*' -type f | head -1 | wc -l)" 1
}
