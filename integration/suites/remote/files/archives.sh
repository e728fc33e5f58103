#!/usr/bin/env bash
# The steps of the cases in archives.rs. Runs the function $1 in a scratch directory. The volume in $DATA has its mount
# point at $MNT, and a directory `project` with the files `a` and `sub/b`.
set -euo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
set -o errtrace
export LC_ALL=C.UTF-8

ALL=(--acls --xattrs --xattrs-include='*' --numeric-owner)

nexus() { "$PROGRAM" "$@"; }

# Checks that a command exits with 1 and prints the message $1.
refused() {
    local status=0
    "${@:2}" 2>err || status=$?
    if [ "$status" != 1 ] || ! grep -qF -- "$1" err; then
        echo "${*:2}: status $status, expected '$1' in: $(cat err)" >&2
        return 1
    fi
}

equal() { [ "$1" = "$2" ] || { echo "expected '$2', got '$1'" >&2; return 1; }; }
entries() { tar -tf "${1:--}" | sort | paste -sd ' '; }
names() { find "$1" -mindepth 1 -printf '%P\n' | sort | paste -sd ' '; }

round_trip_mounted() {
    tar -C sample --format=pax --sparse "${ALL[@]}" -c . | nexus import "$MNT/first"
    nexus export "$MNT/first" -f mounted.tar
    mkdir back
    tar -C back "${ALL[@]}" -xpf mounted.tar
}

round_trip_unmounted() {
    nexus --mount "$DATA" export /first | cmp - mounted.tar
    nexus --mount "$DATA" import /second -f mounted.tar
}

formats() {
    local long raw=$'raw\xff' block
    long=$(printf 'd%.0s' {1..120})
    mkdir -p "plain/$long" plain/read-only
    echo one >"plain/$long/$long"
    echo two >"plain/read-only/$raw"
    echo three >"plain/$long/$raw"
    ln "plain/$long/$long" plain/hard
    ln -s "$long/$long" plain/soft
    mknod plain/device b 259 70000
    # More ranges than fit into the first two blocks of GNU's old map.
    for block in {1..30}; do echo "$block" | dd of=plain/sparse bs=1M seek="$block" conv=notrunc status=none; done
    truncate -s 40M plain/sparse plain/hole
    chown 3000000:3000001 plain/hard
    chmod 555 plain/read-only
    find plain -exec touch -h -d @1000000000 {} +
    touch -d @-1000 plain/hole
    for format in gnu oldgnu; do tar -C plain --format=$format -Sc . | nexus import "$MNT/$format"; done
    for version in 0.0 0.1; do tar -C plain --format=pax --sparse-version=$version -Sc . | nexus import "$MNT/sparse-$version"; done

    cp -a plain rich
    setfattr -n 'user.a=b%20 é' -v 0x00ff0a rich/hard
    setfacl -m u:root:rw,g:4000:r,g::-,m::rw rich/hard
    setfacl -m d:u:4001:rwx rich/read-only
    touch -d @1000000000.000000001 rich/hard "rich/$long"
    tar -C rich --format=pax --acls --xattrs -Sc . | nexus import "$MNT/pax"
    bsdtar -C rich --format=pax --options hdrcharset=BINARY -cf - . | nexus import "$MNT/bsdtar"
    mkdir by-bsdtar
    nexus export "$MNT/pax" | bsdtar -C by-bsdtar -xpf -
    # bsdtar does not set the time of its own directory, nor undo GNU's escapes in the name of an attribute.
    touch -r rich by-bsdtar
    setfattr -x 'user.a%3Db%2520 é' by-bsdtar/hard
    setfattr -n 'user.a=b%20 é' -v 0x00ff0a by-bsdtar/hard

    mkdir -p "short/${long:0:90}"
    echo four >"short/${long:0:90}/${long:0:90}"
    tar -C short --format=ustar -c . | nexus import "$MNT/ustar"
    diff -r short "$MNT/ustar"
}

# The times of directories are left out, since an archive may have none.
attributes() { find "$1" -type d -printf '%P %M %U:%G\n' -o -printf '%P %M %U:%G %n %s %T@ %l\n' | sort; }

# Imports the archive $1, which must succeed, and compares the result with GNU tar's.
like_gnu_tar() {
    mkdir "gnu-$1"
    tar -C "gnu-$1" --numeric-owner -xf "$1" 2>/dev/null
    nexus import "$MNT/$1" -f "$1" 2>"$1.err" || { cat "$1.err" >&2; return 1; }
    diff <(attributes "gnu-$1") <(attributes "$MNT/$1") >&2
    diff -r --no-dereference "gnu-$1" "$MNT/$1" >&2
}

# Checks that the import of the archive $1 has printed one line, which contains $2.
warned() { equal "$(wc -l <"$1.err") $(grep -cF -- "$2" "$1.err")" '1 1' || { cat "$1.err" >&2; return 1; }; }

ordinary_tools() {
    local archive format long
    umask 022
    long=$(printf 'd%.0s' {1..90})
    mkdir -p tree/bin tree/empty "deep/$long/$long"
    echo '{"name": "sample", "version": "1.0.0"}' >tree/package.json
    echo 'echo run' >tree/bin/run
    chmod 755 tree/bin/run
    echo deep >"deep/$long/$long/grüße"
    ln tree/bin/run tree/hard
    ln -s bin tree/soft
    # The first bytes of this archive look like bzip2's.
    echo text >BZh91
    tar -cf magic.tar BZh91
    for format in v7 oldgnu; do tar --format=$format -cf "gnu-$format.tar" tree; done
    for format in v7 ustar gnutar paxr; do bsdtar --format=$format -cf "bsd-$format.tar" tree; done
    tar -cf incremental.tar --listed-incremental=state tree deep
    tar -cf label.tar --label=backup tree
    tar -cf no-directories.tar tree/bin/run "deep/$long/$long/grüße"
    tar -cf through-link.tar tree/bin tree/soft tree/soft/run
    tar -cPf absolute.tar "$PWD/tree"
    tar -cf appended.tar tree tree/hard
    echo changed >>tree/package.json
    tar -rf appended.tar tree/package.json
    busybox tar -cf busybox.tar tree deep
    for format in gzip bzip2 xz lzma zstd; do tar "--$format" -cf "$format.tar.z" tree; done
    bsdtar -Zcf compress.tar.z tree
    git init -q tree
    git -C tree add .
    git -C tree -c user.name=A -c user.email=a@example.com commit -qm first
    git -C tree archive --prefix="$long/$long/" -o ../git.tar HEAD
    python3 -c "$FOREIGN_ARCHIVES"

    for archive in *.tar *.tar.z; do like_gnu_tar "$archive"; done
    warned macos.tar 'left out the extended attribute com.apple.provenance (operation not supported): site/0.html and 49 more'
    equal "$(getfattr --only-values -n user.kept "$MNT/macos.tar/site/0.html" 2>/dev/null)" yes
    warned absolute.tar 'removed the leading /'
    warned no-end.tar 'no end marker'
    warned signed.tar 'ignored the data'
    warned unknown-acl.tar 'unknown user no-such-user'
    warned nfs4-acl.tar 'system.nfs4_acl'
    equal "$(cat git.tar.err busybox.tar.err gzip.tar.z.err)" ''

    nexus import "$MNT/piped" <xz.tar.z
    diff -r gnu-xz.tar.z "$MNT/piped"
    nexus import "$MNT/unprivileged" -f windows.tar --no-same-owner
    equal "$(stat -c %a "$MNT/unprivileged/package")" 777
    # The checksum of a compressed stream comes after the end marker.
    printf 'bad!' | dd of=gzip.tar.z bs=1 seek=$(($(stat -c %s gzip.tar.z) - 8)) conv=notrunc status=none
    refused 'gzip could not decompress' nexus import "$MNT/damaged" -f gzip.tar.z
}

failures() {
    local dir=$MNT/project
    mkdir new
    head -c 3M /dev/urandom >new/a
    echo fresh >new/fresh
    tar -C new -cf new.tar a fresh
    head -c 2M new.tar >cut.tar
    gzip <new.tar >cut.tar.gz
    truncate -s 2M cut.tar.gz

    refused 'ends early' nexus import "$dir" -f cut.tar
    refused 'gzip could not decompress' nexus import "$dir" -f cut.tar.gz
    PATH=/nowhere "$PROGRAM" import "$MNT/unmade" -f cut.tar.gz 2>err && return 1
    grep -q 'gzip cannot be started' err
    refused 'not a tar archive' nexus import "$dir" -f new/a
    refused 'it is empty' nexus import "$MNT/unmade" -f /dev/null
    tar -C new -cPf up.tar --transform 's,^,../,' fresh
    refused 'could lead out' nexus import "$dir" -f up.tar
    tar -C new -cf clash.tar --transform 's,fresh,sub,' fresh
    refused 'a directory has its name' nexus import "$dir" -f clash.tar
    equal "$(names "$MNT") $(cat "$dir/a")" 'project project/a project/sub project/sub/b one'

    chattr +a "$dir"
    refused 'ends early' nexus import "$dir" -f cut.tar
    refused 'append-only' nexus import "$dir" -f new.tar
    chattr -a "$dir"
    chattr +i "$dir/a"
    refused 'not permitted' nexus import "$dir" -f new.tar
    chattr -i "$dir/a"
    nexus import "$dir" -f new.tar --keep-existing
    equal "$(names "$dir") $(cat "$dir/a")" 'a fresh sub sub/b one'

    # The pipe holds less than is sent, so the import is within the file when it is killed.
    mkfifo pipe
    "$PROGRAM" import "$dir" -f pipe &
    exec 3>pipe
    head -c 2900K new.tar >&3
    kill -KILL $!
    wait $! || true
    exec 3>&-
    equal "$(names "$dir") $(cat "$dir/a")" 'a fresh sub sub/b one'

    nexus import "$dir" -f new.tar
    cmp new/a "$dir/a"
    equal "$(names "$dir")" 'a fresh sub sub/b'

    chown 1234 new/fresh
    chmod 4755 new/fresh
    tar -C new -c fresh | nexus import "$dir" --no-same-owner
    equal "$(stat -c '%u %a' "$dir/fresh")" '0 755'
}

sources() {
    local all='./ ./a ./sub/ ./sub/b'
    nexus snapshot create "$MNT/project" old
    rm "$MNT/project/a"
    equal "$(nexus export "$MNT/project" | entries)" './ ./sub/ ./sub/b'
    equal "$(nexus export "$MNT/project/.snapshots/old" | entries)" "$all"
    equal "$(nexus --mount "$MNT" export old | entries)" "$all"
    equal "$(nexus --mount "$DATA" export /project --exclude ./sub/b | entries)" './ ./sub/'
    equal "$(cd "$MNT/project/sub" && nexus export . | entries)" './ ./b'
    equal "$(cd "$MNT/project/sub" && nexus export nexus:/project | entries)" './ ./sub/ ./sub/b'

    nexus mount part --data "$DATA" -o subdir=project
    nexus export part/sub -f part.tar
    nexus umount part
    equal "$(entries part.tar) $(stat -c %a part.tar)" './ ./b 600'

    mkdir "$MNT/old"
    refused 'both a directory and a snapshot' nexus --mount "$MNT" export old -f part.tar
    refused 'cannot export /missing' nexus export "$MNT/missing" -f part.tar
    equal "$(entries part.tar)" './ ./b'
    refused 'contain itself' nexus export "$MNT/project" -f "$MNT/project/sub/self.tar"
    refused 'cannot write the archive' nexus export "$MNT/project" -f /dev/full
    refused 'not written to a terminal' on_terminal "$PROGRAM" export "$MNT/project"
}

beside_other_clients() {
    mkdir many
    (cd many && touch {1..500})
    tar -C many -cf many.tar .
    while [ ! -e finished ]; do nexus --mount "$MNT" ls / >/dev/null; done &
    trap 'touch finished; wait' EXIT
    nexus import "$MNT/many" -f many.tar
    equal "$(nexus export "$MNT/many" | entries)" "$(entries many.tar)"
}

views() {
    nexus --mount "$MNT" user add bob
    nexus grant bob editor "$MNT/project/sub"
    nexus mount view --data "$DATA" --as bob
    equal "$(nexus export view/project | entries)" './ ./sub/ ./sub/b'
    mkdir new
    echo replaced >new/a
    tar -C new -cf new.tar a
    refused 'cannot import a' nexus import view/project -f new.tar
    refused 'leave out --as' nexus export view/project --as bob -f out.tar
    nexus import view/project/sub -f new.tar
    nexus umount view
    equal "$(grep -rl replaced "$MNT")" "$MNT/project/sub/a"
}

on_terminal() {
    python3 -c 'import os, subprocess, sys; sys.exit(subprocess.call(sys.argv[1:], stdout=os.openpty()[1]))' "$@"
}

mount_points_mounted() {
    local dir=$MNT/project
    echo object >"$dir/bucket/object"
    nexus export "$dir/sub" | nexus import "$dir/zone"
    equal "$(nexus export "$dir" | entries)" './ ./a ./bucket/ ./bucket/object ./sub/ ./sub/b ./zone/ ./zone/b'
    nexus snapshot create "$dir" old
    refused 'cannot export zone: a zone or bucket is mounted' nexus --mount "$MNT" export old -f old.tar
    grep -q 'cannot export bucket' err
    nexus --mount "$MNT" export old --exclude zone --exclude bucket -f old.tar
    refused 'attached bucket' nexus import "$dir/bucket" -f old.tar
}

mount_points_unmounted() {
    refused 'cannot export bucket: a bucket is attached' nexus --mount "$DATA" export /project -f out.tar
    equal "$(entries out.tar)" './ ./a ./sub/ ./sub/b ./zone/ ./zone/b'
    refused 'cannot export zone: a zone or bucket is mounted' nexus --mount "$DATA" export old -f out.tar
    equal "$(entries out.tar)" './ ./a ./sub/ ./sub/b'
    refused 'a bucket is attached' nexus --mount "$DATA" import /project/bucket/new -f old.tar
}

"$1"
