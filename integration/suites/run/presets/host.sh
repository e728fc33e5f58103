#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about the host's accounts, mounts, sessions and editors.

# As root: makes `nexus-fuse` run as the user $1, with the supplementary group $2.
become_member() {
    put /mnt/bin/member/nexus-fuse "#!/bin/sh
exec setpriv --reuid $1 --regid $1 --groups $2 /mnt/bin/nexus-fuse \"\$@\""
    chmod +x /mnt/bin/member/nexus-fuse
    chown "$1:$1" ~
    PATH=/mnt/bin/member:$PATH
}

# Fills the current directory with the files of user 65534 and a colleague, 4001, who are in group 4000.
put_team_files() {
    local name
    for name in mine shared old readable closed/file sticky/file plain/saved listed; do put $name one; done
    chown -R 4001:4000 .
    chown 65534 mine plain/saved
    chmod 664 shared old
    chmod 2775 .
    chmod 775 plain
    chmod 700 closed
    chmod 1777 sticky
    chgrp 4002 listed
    setfacl -m g:4000:rw listed
}

work_as_team_member() {
    inside "$@" <<'END'
echo two | tee -a mine shared listed
sed -i s/one/two/ plain/saved
chgrp "$(id -g)" mine
cp -p listed copy
mkdir new
rm old
fails 'Permission denied' put readable two
fails 'Permission denied' python3 -c 'import os; os.truncate("readable", 0)'
fails 'Permission denied' cat closed/file
fails 'cannot move' mv closed new
fails 'not permitted' chmod 666 readable
fails 'not permitted' setfacl -m o:rw readable
fails 'not permitted' touch -h -d 2001-01-01 readable
fails 'not permitted' ln readable link
fails 'not permitted' rm -f sticky/file
END
}

has_owners() { has "$1" "$(stat -c %u:%g "${@:2}" | paste -sd ' ')"; }

tracked_files_of_a_group_keep_their_owners_and_permissions() {
    mkdir -p "$project"
    cd "$project" || return
    put_team_files
    become_member 65534 4000
    work_as_team_member --project .
    has_owners '65534:4000 4001:4000 65534:4000 65534:4000' mine shared plain/saved new
    nexus-fuse undo
    holds shared one
    has_owners '65534:4000 4001:4000' mine shared
    has_owners :4000 old
    work_as_team_member --project . --branch team
    nexus-fuse merge team
    holds shared $'one\ntwo'
    has_owners '65534:4000 4001:4000 65534:4000 65534:4000' mine shared plain/saved new
}

files_of_a_group_keep_their_owners_and_permissions_in_a_volume() {
    (cd "$app" && put_team_files)
    nexus-fuse umount /mnt/nexus
    wait "$daemon"
    chown -R 65534:65534 /mnt/host/state /mnt/nexus
    become_member 65534 4000
    start_daemon /mnt/nexus "$data"
    work_as_team_member --write "$app"
    stat() { setpriv --reuid 65534 --regid 65534 --groups 4000 stat "$@"; }
    has_owners '65534:4000 4001:4000 65534:4000 65534:4000' "$app"/{mine,shared,plain/saved,new}
}

tracked_runs_know_the_names_of_a_directory_service() {
    mkdir -p /run/nscd "$project"
    # Answers the queries of nscd's protocol for a user (1) and a group (3) by id.
    python3 - <<'END' &
import os, socketserver, struct
ANSWERS = {
    (1, b"54321\0"): struct.pack("9i", 2, 1, 4, 5, 54321, 54321, 4, 10, 8) + b"ann\0hash\0A:n\0/mnt/home\0/bin/sh\0",
    (3, b"54321\0"): struct.pack("6i", 2, 1, 5, 2, 54321, 0) + b"anns\0x\0",
    (3, b"54322\0"): struct.pack("6i", 2, 1, 5, 2, 54322, 0) + b"team\0x\0",
}
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        _, kind, size = struct.unpack("3i", self.rfile.read(12))
        self.wfile.write(ANSWERS.get((kind, self.rfile.read(size)), b""))
os.umask(0)
socketserver.UnixStreamServer("/run/nscd/socket", Handler).serve_forever()
END
    name_service=$!
    trap 'stop_sandboxes; kill "$name_service"' EXIT
    wait_until getent passwd 54321
    become_member 54321 54322
    inside --project "$project" <<'END'
has 'ann anns' "$(whoami) $(id -gn)"
has 'anns team' "$(id -Gn ann)"
has 'ann:x:54321:54321:A n:/mnt/home:/bin/sh' "$(getent passwd ann)"
has root "$(id -un 0)"
fails 'Read-only' put /etc/passwd changed
END
}

tracked_runs_get_no_later_mount_of_the_host() {
    mkdir -p "$project" /mnt/host/tools
    mount --make-shared /mnt
    start_inside --project "$project" <<<'echo; wait_until test -e go; lists /mnt/host/tools; fails Read-only touch /mnt/host/tools/new'
    mount -t tmpfs none /mnt/host/tools
    touch /mnt/host/tools/secret "$project/go"
    wait "$running"
}

tracked_runs_outlive_the_session_that_started_their_daemon() {
    mkdir -p "$project" ~/first
    setsid nexus-fuse run --project ~/first -- sh -c 'touch started; exec sleep 60' &
    local first=$!
    wait_until test -e ~/first/started
    start_inside --project "$project" <<<'echo; wait_until test -e go; put result kept'
    kill -HUP -- "-$first"
    exits 129 wait "$first"
    touch "$project/go"
    wait "$running"
    holds "$project/result" kept
}

# Reads events into $events until one is $1.
await_event() {
    local line=
    until [ "$line" = "$1" ]; do
        read -r -t 30 -u "$output" line || { echo "no '$1' in: $events" >&2; return 1; }
        events+=$line$'\n'
    done
}

# Edits the current directory while a run with these flags watches it.
edit_under_a_watcher() {
    local name events=
    for name in web/{written,saved,deleted,moved,dir/file,empty/.env,.env} lib/keep; do put "$name" one; done
    start_inside --hide '**/.env' --read-only '**/written' "$@" <<'END'
timeout 100 python3 -uc '
import ctypes, os, struct
KINDS = {2: "modify", 8: "close", 64: "from", 128: "to", 256: "create", 512: "delete", 1024: "gone"}
libc = ctypes.CDLL(None)
events = open(libc.inotify_init(), "rb")
paths = {libc.inotify_add_watch(events.fileno(), p.encode(), sum(KINDS)): p for p in ("web", "lib", "web/saved", "web/dir", "web/empty")}
os.mkdir("web/own")
open("web/own.tmp", "w").write("text")
os.rename("web/own.tmp", "web/own.txt")
print()
name = ""
while name != "end":
    watch, mask, _, size = struct.unpack("4I", events.read(16))
    name = events.read(size).rstrip(b"\0").decode()
    print(KINDS.get(mask & 0xFFF), os.path.join(paths[watch], name))
' || exit
lists web empty end link new own own.txt saved written
lists lib/dir file later
holds web/saved two
holds web/written $'one\ntwo'
END
    await_event 'to web/own.txt'
    events=
    echo two >>web/.env
    rm -f web/.env web/key.pem
    put lib/.env two
    echo two >>web/written
    local written
    written=$(stat -c '%y %z' web/written)
    await_event 'modify web/written'
    await_event 'close web/written'
    sed -i s/one/two/ web/saved
    await_event 'to web/saved'
    mv web/moved web/dir lib
    await_event 'from web/moved'
    await_event 'to lib/moved'
    await_event 'to lib/dir'
    put lib/dir/later one
    await_event 'create web/dir/later'
    rm -r web/deleted web/empty
    await_event 'delete web/deleted'
    await_event 'delete web/empty'
    mkdir web/new web/empty
    ln -s saved web/link
    await_event 'create web/new'
    await_event 'create web/link'
    touch web/end
    await_event 'create web/end'
    wait "$running"
    has 'gone web/saved/' "$events"
    has 'gone web/empty/' "$events"
    lacks .env "$events"
    lacks key.pem "$events"
    lacks own "$events"
    has "$written" "$(stat -c '%y %z' web/written)"
    exits 1 grep -v own <<<"$(nexus-fuse diff --run 1 --name-status | grep -E 'web/.|lib')"
    exits 1 grep -E 'denied|moved|deleted|new|link' <<<"$(nexus-fuse log --run 1 | grep -E 'web|lib' | grep -v inotify)"
}

tracked_watchers_see_the_editors_changes_and_no_hidden_name() {
    mkdir -p "$project"
    cd "$project" || return
    put web/key.pem '-----BEGIN PRIVATE KEY-----'
    edit_under_a_watcher --preset shell
}

watchers_see_the_changes_through_another_mount() {
    cd "$app" || return
    edit_under_a_watcher --write .
}

tracked_runs_get_an_apparmor_profile_and_container_options_from_doctor() {
    local dir='/mnt/host/my "tools" {a,b}*' said
    mkdir "$dir"
    touch "$dir/nexus-fuse"
    mount --bind /mnt/bin/nexus-fuse "$dir/nexus-fuse"
    has '"/mnt/host/my \042tools\042 \173a\054b\175\052/nexus-fuse" flags=(unconfined)' "$("$dir/nexus-fuse" doctor --apparmor-profile)"

    # Covered parts of /proc are what Docker has, and the setting is Ubuntu's.
    mount -t tmpfs none /proc/sys/kernel
    put /proc/sys/kernel/apparmor_restrict_unprivileged_userns 1
    said=$(unshare --map-user=7 --map-group=7 --keep-caps sh -c 'echo 0 >/proc/sys/user/max_user_namespaces; nexus-fuse doctor')
    has '"/mnt/bin/nexus-fuse" flags=(unconfined)' "$said"
    become_member 65534 65534
    said=$(nexus-fuse doctor)
    has '--device /dev/fuse --security-opt seccomp=unconfined --security-opt apparmor=unconfined --security-opt systempaths=unconfined' "$said"
    lacks SYS_ADMIN "$said"
}
