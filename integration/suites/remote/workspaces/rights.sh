#!/usr/bin/env bash
# Who may open, create and merge which branch.

test_story() {
    fork task --quota 5G --ttl 1d
    prints "branch task, in the view of agent:worker" with task mount mnt
    is "$(echo mnt/*)" "mnt/docs mnt/src"
    echo two >mnt/src/a
    echo new >mnt/b
    is "$(cat "$HUB/app/src/a")" one
    prints "+two" hub diff task
    prints "task expires at" hub branch ls
    refused "in use" hub branch rm task
    prints "in branch task" hub status
    refused "is in branch task of a server" nexus-fuse snapshot create mnt/src inside
    nexus-fuse umount mnt
    hub merge task
    is "$(cat "$HUB/app/src/a" "$HUB/app/b")" $'two\nnew'
    prints "src/a [branch task]" hub log --op write
    prints "[branch task]" hub log --op open
    hub branch rm task
    # A later branch of that name is another.
    hub branch create "$HUB/app" task
    for command in whoami ls; do refused "removed" with task $command; done
}

test_token() {
    hub agent add worker --write "$HUB/app" --write "$HUB/other" --hide '**/.env' --read-only '**/docs'
    fork task
    hub branch create "$HUB/app" second
    hub snapshot create "$HUB/app" old
    ln -s ../other/file "$HUB/app/link"
    is "$(with task cat /src/a)" one
    prints agent:worker with task whoami
    for path in /.env /../other/file /other/file /.snapshots/old/.env; do refused "" with task cat $path; done
    refused "only branch task" with task ls / --branch second
    refused "only branch task" with task ls / --snapshot old
    for command in "branch ls" "merge task" "token create agent:worker" "log" "agent add sub --write /app"; do
        # shellcheck disable=SC2086 # It has several words.
        refused "allows no command" with task $command
    done
    refused "" hub whoami --token-file "$WORK/task"
    # Without its branch's id, the token is no other one.
    sed -E 's/^(nxs_[^_]+_[^_]+)_[0-9a-f]+/\1/' task >stripped
    refused "" with stripped ls /

    with task mount mnt -o delegate
    refused "No such file" cat mnt/.env
    refused "" touch mnt/src/.env
    refused "" sh -c 'echo x >mnt/docs/manual'
    refused "" mkdir mnt/src/docs
    echo allowed >mnt/src/b
    sync mnt/src/b
    hub agent suspend worker
    wait_until refused "" cat mnt/src/b
    refused "" touch mnt/src/c
    hub agent resume worker
    wait_until cat mnt/src/b
    nexus-fuse umount mnt
    is "$(hub diff task --name-status)" $'A\tsrc/b'
}

test_rights() {
    user bob viewer app
    hub grant bob editor "$HUB/app/src"
    user eve editor app/src
    hub snapshot create "$HUB/app" old
    with bob branch create /app mine
    refused "" with eve branch create /app hers
    refused "no branch" with eve ls / --branch mine
    refused "no snapshot" with eve ls / --snapshot old
    hub agent add partial --write "$HUB/app" --hide '**/.env'
    hub token create agent:partial >partial
    refused "no snapshot" with partial ls / --snapshot old

    # The limit counts a user's agents too.
    with bob agent add helper --write /app
    with bob token create agent:helper >helper
    with helper branch create /app second
    refused "may have 2 branches" with bob branch create /app third
    with bob branch rm second
    hub branch create "$HUB/app" theirs
    refused "only its creator" with bob merge theirs
    refused "" with bob branch rm theirs

    echo two | with bob cp - nexus:/src/a --branch mine
    echo no | refused "" with bob cp - nexus:/docs/manual --branch mine
    echo changed | hub cp - nexus:/docs/manual --branch mine
    prints "+changed" with bob diff mine
    refused 'you may not change "docs/manual"' with bob merge mine
    is "$(cat "$HUB/app/src/a")" one
    with bob merge mine --exclude docs
    is "$(cat "$HUB/app/src/a" "$HUB/app/docs/manual")" $'two\nmanual'

    with bob mount mnt -o branch=mine
    hub revoke bob viewer "$HUB/app"
    refused "" cat mnt/src/a
}

test_removed_agents() {
    user bob editor app
    user eve editor app
    with bob agent add helper --write /app
    with bob token create agent:helper >helper
    for name in first second; do with helper branch create /app $name; done
    echo two | with helper cp - nexus:/src/a --branch first
    with helper run --project /work/app -- true bobs-argument
    with bob agent rm helper

    for name in helper run.agent.helper; do with eve agent add $name --write /app; done
    with eve token create agent:helper >namesake
    for token in eve namesake; do
        refused "only its creator" with $token merge first
        refused "only its creator" with $token branch rm first
        [[ $(with $token runs --json) != *bobs-argument* ]]
    done
    refused "may have 2 branches" with bob branch create /app third
    with namesake branch create /app hers
    with bob merge first
    with bob branch rm first second
    is "$(cat "$HUB/app/src/a")" two

    # Taking the name of somebody's default agent does not stop their runs.
    with eve agent add run.user.bob --read /app
    with bob run --project /work/app -- touch his
    with bob undo
    test ! -e "$HUB/app/his"
}

test_moved_directories() {
    mkdir "$HUB/app/src/sub"
    hub agent add worker --write "$HUB/app" --read-only '**/docs/*'
    hub token create agent:worker >worker
    with worker branch create /app moves
    user bob editor app
    with bob mount mnt -o branch=moves
    mv mnt/docs mnt/free
    refused 'you may not change "docs"' with worker merge moves
    mv mnt/free mnt/docs
    mv mnt/src/sub mnt/src/docs
    refused 'you may not change "src/sub"' with worker merge moves
    mv mnt/src/docs mnt/src/other
    with worker merge moves
    is "$(echo "$HUB"/app/{docs,src}/*)" "$HUB/app/docs/manual $HUB/app/src/a $HUB/app/src/other"
    nexus-fuse umount mnt
}

test_file_commands() {
    user bob editor app
    hub snapshot create "$HUB/app" old
    echo two >"$HUB/app/src/a"
    is "$(with bob cat /src/a --snapshot old)" one
    is "$(hub cat /src/a --snapshot old)" one
    echo x | refused "Read-only" with bob cp - nexus:/b --snapshot old
    echo x | refused "" hub cp - nexus:/b --snapshot old
    refused "no snapshot" with bob ls / --snapshot missing
    with bob mount mnt -o snapshot=old,subdir=src
    is "$(cat mnt/a)" one
    refused "Read-only" touch mnt/b
    prints "snapshot old" nexus-fuse status mnt
    nexus-fuse umount mnt
    wait_until hub snapshot rm old

    with bob branch create /app work --ttl 1h
    with bob export /src --branch work | with bob import /docs --branch work
    with bob rm /src/a --branch work
    is "$(hub cat /docs/a --branch work)" two
    refused "" hub cat /../other/file --branch work
    is "$(ls "$HUB/app/docs")" manual
    refused "only the view of a branch" with bob mount mnt -o delegate
    refused "inside the mount point" with bob mount mnt -o "cache_dir=$WORK/mnt/cache"
    refused "needs a server" nexus-fuse mount mnt --data unused -o cache

    # A zone is not part of a snapshot, whose readers must not get its live files instead.
    hub share "$HUB/app/docs" >/dev/null
    hub snapshot create "$HUB/app" later
    with bob branch create /app beside
    is "$(with bob ls /docs --snapshot later)" ""
    is "$(with bob ls /docs --branch beside)" manual
}

test_limits() {
    fork brief --ttl 3s
    with brief mount mnt1
    fork small --quota 20M
    with small mount mnt2 -o delegate
    refused "quota exceeded" dd if=/dev/zero of=mnt2/large bs=1M count=30
    # The error came in time, so nothing was lost.
    rm mnt2/large
    nexus-fuse umount mnt2
    hub merge small
    wait_until refused expired with brief ls /
    wait_until refused "" cat mnt1/src/a
    is "$(hub cat /src/a --branch brief)" one
}
