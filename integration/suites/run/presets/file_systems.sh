#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about projects that are not on ext4, and about unusual repositories. Root starts those that mount.

# Mounts a new file system of the kind $1 at $project. The case's mount namespace takes it away.
project_on() {
    mkdir -p "$project"
    truncate -s 300M /mnt/disk
    "mkfs.$1" /mnt/disk >/dev/null
    mount -o loop /mnt/disk "$project"
}

# Does everyday work in the current directory, which has the files of `put_sources`, and undoes it.
work_is_undone() {
    local before
    before=$(find . -name .git -prune -o -type f -exec cksum {} + | sort)
    holding <<'END'
echo two >>notes
(cd src; echo 2 >new; chmod +x new old; lists . new old)
mv docs manual
git add -A
git commit -qm work
echo new | tee a b c
END
    has 2 "$(git rev-list --count HEAD)"
    lacks stay "$(nexus-fuse undo --atomic 2>&1)"
    has "($before)" "($(find . -name .git -prune -o -type f -exec cksum {} + | sort))"
    has 1 "$(git rev-list --count HEAD)"
    status_is ''
}

put_sources() {
    repository "$1"
    cd "$1" || return
    for file in notes src/old docs/page; do put $file one; done
    git add -A
    git commit -q --amend -m files
}

tracked_work_in_the_image_of_a_container_is_undone() {
    put_sources /mnt/image
    # The copies must be born in a later tick of the clock.
    sleep 0.1
    mkdir -p /mnt/layer /mnt/work "$project"
    mount -t overlay -o lowerdir=/mnt/image,upperdir=/mnt/layer,workdir=/mnt/work none "$project"
    cd "$project" || return
    work_is_undone
}

tracked_work_on_btrfs_with_compression_is_undone() {
    project_on btrfs
    btrfs property set "$project" compression zstd
    put_sources "$project"
    work_is_undone
}

tracked_work_on_xfs_is_undone() {
    project_on xfs
    put_sources "$project"
    work_is_undone
}

# Like NFS, bindfs gives a deleted file a hidden name while it is open.
tracked_a_home_on_a_network_causes_no_error() {
    mkdir /mnt/server
    bindfs -f /mnt/server ~ &
    local server=$!
    wait_until mountpoint -q ~
    put_sources "$project"
    holding <<<'echo two >notes; echo kept >~/file'
    lacks cannot "$said"
    holding <<<'holds ~/file kept; echo held >.envrc'
    lacks cannot "$said"
    cd /
    stop_private_daemon
    umount ~
    wait "$server"
}

tracked_rules_are_refused_where_case_is_ignored() {
    mkdir -p "$project"
    truncate -s 16M /mnt/disk
    mkfs.exfat /mnt/disk >/dev/null
    local loop flags
    loop=$(losetup -f --show /mnt/disk)
    mount.exfat-fuse -d "$loop" "$project" &>/dev/null &
    local server=$!
    wait_until mountpoint -q "$project"
    losetup -d "$loop"
    put "$project/.env" secret
    for flags in '--preset shell' '--hide .env' '--read-only .env' --protect-git; do
        # shellcheck disable=SC2086 # They are several words.
        fails 'ignores case' nexus-fuse run --project "$project" $flags -- cat .Env
    done
    nexus-fuse run --project "$project" -- sh -c "echo changed >$project/.Env"
    nexus-fuse undo --run 1 --atomic
    holds "$project/.env" secret
    stop_private_daemon
    umount "$project"
    wait "$server"
}

tracked_unusual_repositories_are_guarded_or_warned_of() {
    held_project
    git config core.hooksPath ':(optional)own-hooks'
    for name in '.env copy' .env2 .env_prod; do put "$name" DB_PASSWORD=invented; done
    holding <<<'put own-hooks/pre-commit agent; lacks invented "$(cat .env* 2>&1)"'
    [ ! -e own-hooks/pre-commit ]
    lacks 'without its secrets' "$said"

    git clone -q --reference . "file://$PWD" ~/borrower
    cd ~/borrower || return
    holding <<<'true'
    has "--read $OLDPWD/.git/objects shows them" "$said"
    holding --read "$OLDPWD/.git/objects" <<<'git log -p'
    lacks borrows "$said"

    mkdir .git/reftable
    holding <<<'true'
    has 'keeps its refs in a reftable' "$said"
}
