#!/usr/bin/env bash
# The tests of owners.rs, which runs them as root in a private mount namespace. The argument names one.
set -Eeuo pipefail
unset NEXUS_DATA
trap 'tail -qn 3 ./*.log >&2; echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
declare -A daemons users
ANN=61001 BEN=61002 THIRD=61003

# Ordinary users need the program and /dev/fuse, which may be restricted to root.
chmod 755 .
mkdir bin dev work
mount -t tmpfs none dev
mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9; mknod -m 666 dev/fuse c 10 229
mount --bind dev /dev
touch bin/nexus-fuse
mount --bind "$PROGRAM" bin/nexus-fuse
PATH=$PWD/bin:$PATH
# Each daemon has a namespace with its own accounts, from which only the mounts in this directory propagate.
mount --bind work work
mount --make-shared work
cd work

# Writes the account files $1.passwd and $1.group, with a user and a group for each further NAME:ID.
accounts() {
    for account in root:0 "${@:2}"; do
        echo "${account%:*}:x:${account#*:}:${account#*:}::/:/bin/sh" >>"$1.passwd"
        echo "${account%:*}:x:${account#*:}:" >>"$1.group"
    done
}
accounts a "ann:$ANN" "ben:$BEN" "only-a:$THIRD"
accounts b "ann:$BEN" "ben:$ANN" "only-b:$THIRD"
cp a.passwd a.group ..
mount --bind ../a.passwd /etc/passwd

as() { setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}"; }
# Runs a command as the user of the member $1.
on() { HOME=$PWD/$1.home as "${users[$1]}" "${@:2}"; }

eval "$POLLING"

prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output == *"$1"* ]] || { echo "${*:2} printed '$output', without '$1'" >&2; return 1; }
}
lacks() {
    local output
    output=$("${@:2}")
    [[ $output != *"$1"* ]] || { echo "${*:2} printed '$output', with '$1'" >&2; return 1; }
}
# The file $2 has the owner, group and mode $3 on the member $1.
has() { prints "<$3>" on "$1" stat -c '<%u %g %a>' "$1/$2"; }

# Starts the member $1 as the user $2, listening on $3. The daemon stays in this process group, and ends with the test.
start() {
    users[$1]=$2
    install -d -o "$2" -g "$2" "$1" "$1.home"
    # shellcheck disable=SC2016 # The inner shell expands them.
    HOME=$PWD/$1.home unshare --mount --propagation unchanged sh -ec \
        'mount --bind "$0.passwd" /etc/passwd; mount --bind "$0.group" /etc/group; exec "$@"' "$1" \
        setpriv --reuid "$2" --regid "$2" --clear-groups \
        nexus-fuse mount --foreground --data "$PWD/$1.home/data" "$1" --listen "$3" >>"$1.log" 2>&1 &
    daemons[$1]=$!
    wait_until prints "\"$PWD/$1\"" on "$1" nexus-fuse status --json "$1"
    wait_until on "$1" nexus-fuse zone ls --mount "$1"
}

stop() {
    on "$1" nexus-fuse umount "$1"
    wait "${daemons[$1]}"
    if grep panicked "$1.log"; then return 1; fi
    on "$1" nexus-fuse fsck --deep "$PWD/$1.home/data" >/dev/null
}

# Shares the directory $1 of the member a with the further options, and joins it on b.
share() {
    local invitation
    invitation=$(on a nexus-fuse share "a/$1" "${@:2}")
    on b nexus-fuse join "$invitation" "b/$1"
}

people() {
    start a "$ANN" "$ADDRESS_A"
    start b "$BEN" "$ADDRESS_B"
    on a sh -ec 'umask 077; mkdir a/zone a/plain; echo ann >a/zone/before'
    share zone
    prints '"ids": "own"' on b nexus-fuse zone status b/zone --json
    has b zone "$BEN $BEN 700"
    on b sh -ec 'umask 077; echo ben >>b/zone/before; mkdir b/zone/dir; echo new >b/zone/dir/new'
    prints $'ann\nben' on a cat a/zone/before
    prints "$ANN $ANN" on a ls -ln a/zone/dir
    has a zone/dir/new "$ANN $ANN 600"
    on a sh -ec "chmod 640 a/zone/dir/new; chown $ANN:$ANN a/zone/dir/new; cp -a a/zone/dir a/zone/copy"
    wait_until has b zone/copy/new "$BEN $BEN 640"

    on a nexus-fuse snapshot create a/zone first
    wait_until has b zone/.snapshots/first/dir/new "$BEN $BEN 640"
    stop b
    start b "$BEN" "$ADDRESS_B"
    wait_until has b zone/before "$BEN $BEN 600"

    on a chmod 755 a/plain
    share plain --ids numeric
    has b plain "$ANN $ANN 755"
    prints "Permission denied" on b touch b/plain/file
    on b nexus-fuse zone owner b/plain --set "$BEN:$BEN"
    on b touch b/plain/file
    has a plain/file "$ANN $ANN 644"
    on b nexus-fuse mount -o remount,zone_outage=fail b
    stop b
    stop a
}

# Nothing in the directory $1 gives privileges.
is_harmless() {
    prints "<755>" stat -c '<%a>' "$1/id"
    lacks euid as "$THIRD" "$1/id"
    lacks capability getfattr -m - "$1/id"
    prints "No such attribute" getfattr -n security.capability "$1/id"
    prints "<0 0>" stat -c '<%t %T>' "$1/null"
}

privileges() {
    # CAP_NET_RAW, permitted and effective.
    local capability=0x0100000200200000000000000000000000000000
    start a 0 "$ADDRESS_A"
    start b 0 "$ADDRESS_B"
    for ids in own names; do
        mkdir -p "a/$ids/inner"
        cp "$(type -P id)" "a/$ids/inner/id"
        chmod 6755 "a/$ids/inner/id"
        setfattr -n security.capability -v "$capability" "a/$ids/inner/id"
        mknod -m 666 "a/$ids/inner/null" c 1 3
        share "$ids" --ids "$ids"
        is_harmless "b/$ids/inner"

        install -m 6755 /dev/null "b/$ids/new"
        has b "$ids/new" "0 0 755"
        mkdir -m 2775 "b/$ids/dir"
        has b "$ids/dir" "0 0 2775"
        prints "not permitted" setfattr -n security.capability -v "$capability" "b/$ids/new"
        prints "not permitted" mknod "b/$ids/device" c 1 3

        on b nexus-fuse branch create "b/$ids" try --at "$PWD/branch"
        is_harmless branch/inner
        on b nexus-fuse branch rm try --mount b
        prints "must keep" on b nexus-fuse share "b/$ids/inner" --ids numeric
        on b nexus-fuse share "b/$ids/inner" --name "inner-$ids"
        is_harmless "b/$ids/inner"
        has b "$ids/inner/id" "0 0 755"
    done
    prints "not permitted" chown "$ANN" b/own/new
    prints "not supported" setfacl -m "u:$ANN:rw" b/own/new
    stop b
    stop a
}

names() {
    start a 0 "$ADDRESS_A"
    start b 0 "$ADDRESS_B"
    install -d -m 777 a/zone
    install -m 600 -o "$ANN" -g "$BEN" /dev/null a/zone/before
    install -m 600 -o "$THIRD" -g 61004 /dev/null a/zone/unknown
    setfacl -m "u:$BEN:r,u:$THIRD:rw" a/zone/before
    share zone --ids names

    # On b, ann and ben have each other's ids, and the third id belongs to another user.
    has b zone/before "$BEN $ANN 660"
    has b zone/unknown "4294967294 61004 600"
    as "$BEN" sh -c 'echo ann >b/zone/before'
    prints ann as "$ANN" cat b/zone/before
    prints "Permission denied" as "$THIRD" cat b/zone/before
    prints "Permission denied" as "$THIRD" cat b/zone/unknown
    lacks "$THIRD" getfacl -n b/zone/before

    as "$ANN" sh -c 'umask 077; touch b/zone/of-ben'
    as "$THIRD" sh -c 'umask 077; touch b/zone/of-only-b'
    has a zone/of-ben "$BEN $BEN 600"
    has a zone/of-only-b "4294967294 4294967294 600"
    has b zone/of-only-b "$THIRD $THIRD 600"
    chown "$BEN" b/zone/of-ben
    wait_until has a zone/of-ben "$ANN $BEN 600"

    # An ACL keeps the entries that its editor cannot see.
    setfacl -m "u:$ANN:rw" b/zone/before
    wait_until prints "user:$BEN:rw-" getfacl -n a/zone/before
    prints "user:$THIRD:rw-" getfacl -n a/zone/before
    stop b
    stop a
}

chosen() {
    local ids guest=61009
    start a 0 "$ADDRESS_A"
    start b 0 "$ADDRESS_B"
    for ids in numeric names own; do
        install -d -o "$ANN" -g "$ANN" "a/$ids"
        as "$ANN" sh -ec "umask 077; echo ann >a/$ids/before"
        install -o "$guest" -g "$guest" -m 600 /dev/null "a/$ids/namesake"
        SUDO_UID=$guest prints "zone owner b/$ids --set $guest" share "$ids" --ids "$ids"
        SUDO_UID=$guest prints "b/$ids --set $guest" on b nexus-fuse doctor b
        on b nexus-fuse zone owner "b/$ids" --set "$guest"
        as "$guest" sh -ec "echo guest >>b/$ids/before; echo new >b/$ids/new"
        has b "$ids/new" "$guest $guest 644"
        [ "$ids" != own ] || continue
        as "$ANN" sh -ec "echo ann >>a/$ids/new"
        prints "Permission denied" as "$guest" cat "b/$ids/namesake"
    done
    SUDO_UID=$guest lacks "zone owner" on b nexus-fuse doctor b
    prints "user $guest" on b nexus-fuse zone status b/numeric
    prints "no such user" on b nexus-fuse zone owner b/numeric --set nobody-here
    stop b
    start b 0 "$ADDRESS_B"
    wait_until has b numeric/before "$guest $guest 600"
    stop a
    on b nexus-fuse zone owner b/numeric --reset
    has b numeric/before "$ANN $ANN 600"
    stop b
}

without_sudo() {
    local guest=61009
    start a 0 "$ADDRESS_A"
    start b 0 "$ADDRESS_B"
    install -d -o "$ANN" -g "$ANN" a/zone
    mkdir a/secret
    share zone --mode eventual
    share secret
    on b nexus-fuse zone owner b/zone --set "$guest"
    prints "in sync" as "$guest" nexus-fuse zone sync b/zone --wait
    prints "eventual" as "$guest" nexus-fuse zone status b/zone
    prints "[]" as "$guest" nexus-fuse zone conflicts b/zone --json
    lacks secret as "$guest" nexus-fuse zone ls --mount b
    prints "$PWD/b/zone" as "$guest" nexus-fuse zone ls
    for refused in "$guest status b/secret" "$THIRD status b/zone" "$guest offline b/zone" "$guest invite b/zone"; do
        read -r user command zone <<<"$refused"
        if as "$user" nexus-fuse zone "$command" "$zone" 2>/dev/null; then return 1; fi
    done

    install -d -o "$ANN" -g "$ANN" a/outer a/outer/plans
    share outer
    on b nexus-fuse zone owner b/outer --set "$guest"
    on b nexus-fuse share b/outer/plans --open
    as "$guest" touch b/outer/plans/new
    has b outer/plans/new "$guest $guest 644"
    stop b
    stop a
}

"$1"
