#!/usr/bin/env bash
# The restart and supervision of a client's daemon, and other releases.

test_restart() {
    user bob editor app
    fork task
    with task mount mnt1 -o delegate,cache
    with bob mount mnt2 -o subdir=app
    for point in mnt1 mnt2; do
        local pid
        pid=$(client $point pid)
        exec 3>>$point/log 4<$point/src
        flock 3
        (for number in $(seq 300); do echo "$number" >"$point/docs/$number" && echo "$number" >&3; done) &
        prints restarted nexus-fuse restart $point
        prints restarted nexus-fuse restart $point
        wait $!
        [ "$(client $point pid)" != "$pid" ]
        is "$(ls /dev/fd/4/)" a
        refused "" flock -n $point/log true
        refused "cannot take over" nexus-fuse restart $point --binary /bin/true
        echo last >&3
        exec 3>&- 4>&-
        is "$(cat $point/log)" "$(seq 300; echo last)"
        is "$(cat $point/docs/[0-9]* | sort -n)" "$(seq 300)"
    done
    # It goes on learning of the changes of others.
    cat mnt2/src/a
    nexus-fuse restart mnt2
    echo changed >"$HUB/app/src/a"
    is "$(cat mnt2/src/a)" changed
    nexus-fuse umount mnt1
    nexus-fuse umount mnt2
    is "$(hub cat /docs/300 --branch task)" 300
    hub merge task --theirs
}

test_supervise() {
    fork task
    with task mount mnt -o delegate --supervise
    local supervisor
    supervisor=$(ps -o ppid= -p "$(client mnt pid)")
    for step in crash restart crash; do
        echo $step >>mnt/kept
        sync mnt/kept
        if [ $step = restart ]; then nexus-fuse restart mnt; else kill -KILL "$(client mnt pid)"; fi
        wait_until sh -c 'nexus-fuse status mnt && cat mnt/kept'
    done
    is "$(xargs <mnt/kept)" "crash restart crash"
    is "$(findmnt -n mnt | wc -l)" 1
    nexus-fuse umount mnt
    wait_until test ! -e "/proc/${supervisor// /}/fd/0"
    wait_until hub merge task --accept-incomplete
    is "$(xargs <"$HUB/app/kept")" "crash restart crash"
}
