#!/usr/bin/env bash
# shellcheck disable=SC2016 # The confined shell expands those.
# What a workspace's merge, expiry and runs must keep.

test_open_files() {
    fork task
    for options in rw delegate; do
        with task mount mnt -o $options
        echo "$options" >mnt/done
        exec 3>mnt/src/a
        echo half >&3
        sync mnt/src/a
        prints "may be half written" hub diff task
        prints "may be half written" hub merge task --dry-run
        prints open_on_client hub diff task --name-status --json
        prints open_on_client hub merge task --dry-run --json
        refused src/a hub merge task
        hub merge task --exclude /src/a
        is "$(cat "$HUB/app/done")" $options
        refused "" grep -x half "$HUB/app/src/a"
        prints "may be half written" hub merge task --accept-incomplete
        is "$(cat "$HUB/app/src/a")" half
        exec 3>&-
        echo whole >mnt/src/a
        hub merge task
        is "$(cat "$HUB/app/src/a")" whole
        nexus-fuse umount mnt
    done
}

test_suspect_files() {
    fork task --quota 1M
    user bob editor app
    local killed='echo whole >closed; exec 3>"$0"; echo half >&3; kill -9 $$'
    refused "" with task run -o delegate -- sh -c "$killed" in-run
    refused "" with task run --timeout 3s -- sh -c 'exec 3>timed-out; sleep 60'
    with task run -- sh -c 'exec 3>left-open; exit 0'
    with task mount mnt
    for name in in-mount rewritten; do refused "" env --chdir mnt sh -c "$killed" $name; done
    echo whole >mnt/rewritten
    refused "quota exceeded" dd if=/dev/zero of=mnt/cut bs=256K count=8
    exec 3>>mnt/in-mount
    hub branch set task --quota none
    hub restart
    exec 3>&-
    nexus-fuse umount mnt
    prints write_interrupted hub diff task --json
    for command in diff merge; do prints ': "cut", "in-mount", "in-run", "timed-out" may be half written' hub $command task; done

    mkfifo go
    exec 3<>go
    hub run --project app --branch task -- sh -c 'exec 4>local; echo ready; read -r _' <go >out &
    wait_until grep ready out
    prints '"local" may be half written' hub merge task
    echo >&3
    wait $!
    hub branch mount task "$WORK/plain"
    # The daemon mounts it in the namespace of the suite.
    exec 3>"/proc/$PPID/root$WORK/plain/mounted"
    prints '"mounted" may be half written' hub merge task
    exec 3>&-
    hub branch rm task

    with bob branch create /app own --ttl 10m
    with bob mount mnt -o branch=own
    prints "expires within 15 minutes" nexus-fuse status mnt
    exec 3>mnt/own
    prints '"own" may be half written' with bob merge own
    exec 3>&-
    nexus-fuse umount mnt
}

test_owners() {
    chown -R 1234:1235 "$HUB/app"
    chown 1500:1501 "$HUB/app/src/a"
    owners() { env --chdir "$HUB/app" stat -c %u:%g "$@" | xargs; }
    fork task
    with task run -o delegate -- sh -ec 'sed -i s/one/two/ src/a; mkdir -p new/deep; touch new/deep/file; ln -s x link'
    with task mount mnt
    touch mnt/{mounted,given}
    chown 77:78 mnt/given
    nexus-fuse umount mnt
    hub restart
    hub merge task
    is "$(owners src/a given)" "1500:1501 77:78"
    for path in new new/deep/file link mounted; do is "$(owners $path)" 1234:1235; done
    # The other owner is no change of either side.
    is "$(hub diff task --name-status)" ""
    with task run -- sh -ec 'rm -r new; sed -i s/two/three/ src/a'
    hub merge task
    is "$(owners src/a)" 1500:1501
    hub branch rm task --if-merged

    user bob editor app
    with bob run --project /work/app -- sh -ec 'mkdir live; touch live/file'
    is "$(owners live live/file)" "1234:1235 1234:1235"
}

test_expiry() {
    # The token is made when the branch has no time left.
    fork task --ttl 1s --quota 1M
    wait_until refused "has expired" with task ls /
    hub branch set task --ttl 1d
    user bob editor app
    mkfifo go
    exec 3<>go
    with task run -o delegate -- sh -c 'echo work >step; sync step; echo ready; read -r _; cat step' <go >out 2>&1 &
    wait_until grep ready out
    hub branch set task --ttl 10m
    wait_until grep "expires within 15 minutes" out
    hub branch set task --ttl 1s
    wait_until sh -c '! nexus-fuse status "$0" | grep "in branch task"' "$HUB"
    echo >&3
    wait $! || true
    prints "has expired" cat out
    refused "has expired" with task ls /
    prints "task expired at" hub branch ls
    is "$(with bob cat /step --branch task)" work
    refused "" with bob rm /step --branch task
    for flag in --ttl=1h --quota=1G; do
        refused "only its creator" with bob branch set task $flag
        refused "allows no command" with task branch set task $flag
    done

    prints "does not expire" hub branch set task --ttl none
    with task mount mnt -o delegate
    refused "quota exceeded" dd if=/dev/zero of=mnt/large bs=1M count=3 conv=fsync
    hub branch set task --quota 50M
    dd if=/dev/zero of=mnt/large bs=1M count=3 conv=fsync
    nexus-fuse umount mnt
    hub merge task

    # An expired branch gives up its name, and its place among a user's two.
    with bob branch create /app first
    with bob branch create /app again
    with bob rm /step --branch again
    with bob branch set again --ttl 1s --quota 1G
    wait_until with bob branch create /app again
    local kept
    kept=$(hub branch ls 2>/dev/null | grep -o 'again.expired-[^ ]*')
    prints step hub diff "$kept"
    refused "may have 2 branches" with bob branch set "$kept" --ttl 1h
    for note in "$DATA"/branch-notes/*/expires; do printf %s $((EPOCHSECONDS - 4 * 86400)) >"$note"; done
    wait_until sh -c '! nexus-fuse branch ls --mount "$0" | grep expired-' "$HUB"
}

test_ended_access() {
    local name pid
    for name in revoked expired; do
        fork $name
        with $name mount mnt-$name -o delegate
        pid=$(client mnt-$name pid)
        echo work >mnt-$name/$name
        sync mnt-$name/$name mnt-$name
        # A running client would confirm its changes after a second.
        kill -STOP "$pid"
        { sleep 3 && kill -CONT "$pid"; } &
        if [ $name = revoked ]; then
            hub token revoke "$(hub token ls | awk '/agent:worker/ { print $1 }')"
        else
            hub branch set $name --ttl 1s
        fi
        wait $!
        wait_until sh -c '! nexus-fuse status "$0" | grep "in branch $1"' "$HUB" $name
        hub merge $name
        is "$(cat "$HUB/app/$name")" work
    done
}

test_write_during_outage() {
    local options
    for options in rw delegate; do
        fork $options
        with $options mount mnt-$options -o $options
        exec 3>mnt-$options/$options
        echo half >&3
        sync mnt-$options/$options
        hub branch set $options --ttl 1s
        wait_until sh -c 'nexus-fuse status "$0" | grep "Error:.*expired"' mnt-$options
        refused "Permission denied" sh -c 'echo rest | cat >&3'
        exec 3>&-
        hub branch set $options --ttl 1h
    done
    for options in rw delegate; do
        wait_until nexus-fuse status mnt-$options
        prints "\"$options\" may be half written" hub merge $options
    done
}

test_homes() {
    fork one
    fork two
    hub branch create "$HUB/other" foreign
    hub token create agent:stranger --branch foreign >"$WORK/foreign"
    user bob editor app
    mkdir home
    agent() { HOME=$WORK/home with "$1" run --preset shell "${@:3}" -- sh -c "$2" 2>>log; }
    local look='cat ~/.cache/pip/built ~/.toolrc ~/notes 2>/dev/null | xargs'
    agent one 'mkdir -p ~/.cache/pip; echo cache >~/.cache/pip/built; echo state >~/.toolrc; echo notes >~/notes'
    is "$(agent foreign "$look")" ""
    is "$(agent two "$look" --at /srv/app)" "cache state"
    is "$(agent one "$look")" "cache state notes"
    is "$(agent bob "$look" --branch one)" ""
    agent bob 'echo live >~/.toolrc' --project /work/app
    is "$(agent bob "$look" --write /work/app)" live
    mv "$HUB/app" "$HUB/former"
    mkdir "$HUB/app"
    hub branch create "$HUB/app" anew
    hub token create agent:successor --branch anew >"$WORK/anew"
    is "$(agent anew "$look")" ""
}
