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
    has 'it ignores case' "$(nexus-fuse run --project "$project" --explain -- true)"
    has 'it ignores case' "$(env -C "$project" nexus-fuse doctor || true)"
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
    holding <<<'put own-hooks/pre-commit agent'
    [ ! -e own-hooks/pre-commit ]

    git clone -q --reference . "file://$PWD" ~/borrower
    cd ~/borrower || return
    holding <<<'true'
    has "--read $OLDPWD/.git/objects shows them" "$said"
    holding --read "$OLDPWD/.git/objects" <<<'git log -p'
    lacks borrows "$said"

    git config extensions.refStorage future
    holding <<<'true'
    has 'extensions.refStorage = future, which Nexus cannot read' "$said"
}

tracked_files_of_subvolumes_have_numbers_of_their_own() {
    project_on btrfs
    for name in one two; do
        btrfs -q subvolume create "$project/$name"
        put "$project/$name/file" "$name"
    done
    repository "$project"
    cd "$project" || return
    [ "$(stat -c %i one/file)" = "$(stat -c %i two/file)" ]
    has 'btrfs, where a run sees' "$(nexus-fuse run --preset shell --explain)"
    holding <<'END'
put .envrc held
[ -z "$(find . -printf '%i\n' | sort | uniq -d)" ]
exits 1 cmp -s one/file two/file
cp one/file two/file
END
    holds two/file one
    nexus-fuse undo --atomic
    holds two/file two
}

# Btrfs takes the lowest free device number at each mount.
tracked_work_is_undone_after_a_remount() {
    project_on btrfs
    put_sources "$project"
    local device
    device=$(stat -c %d .)
    holding <<<'echo two >>notes; mv src/old src/moved; mv docs manual; echo new >new'
    mv notes renamed
    cd /
    stop_private_daemon
    umount "$project"
    mkdir /mnt/other
    for _ in 1 2 3; do mount -t tmpfs none /mnt/other; done
    mount -o loop /mnt/disk "$project"
    cd "$project" || return
    [ "$(stat -c %d .)" != "$device" ]
    lacks stay "$(nexus-fuse undo --atomic 2>&1)"
    lists . .git docs file renamed src
    lists src old
    holds renamed one
}

tracked_granted_files_follow_their_names() {
    held_project
    for file in ~/notes/{todo,rules,diary} /mnt/host/shared; do put "$file" first; done
    start_inside --preset shell --write ~/notes/todo --read ~/notes/rules --write /mnt/host/shared 2>/tmp/said <<'END'
echo started
for text in second third; do
    wait_until holds ~/notes/rules $text
    wait_until holds ~/notes/todo $text
    echo agent >>~/notes/todo
    echo done
done
lists ~/notes rules todo
fails Read-only put ~/notes/rules agent
wait_until test ! -w ~/notes/todo
fails Read-only put ~/notes/todo lost
holds /mnt/host/shared second
fails '' put /mnt/host/shared lost
echo done
wait_until holds ~/notes/todo back
put ~/notes/todo last
END
    sed -i s/first/second/ /mnt/host/shared
    for text in second third; do
        for name in todo rules; do put ~/notes/new $text && mv ~/notes/new ~/notes/$name; done
        read -r -u "$output"
        holds ~/notes/todo "$text"$'\nagent'
    done
    ln -sf diary ~/notes/todo
    read -r -u "$output"
    rm ~/notes/todo
    put ~/notes/todo back
    wait "$running"
    holds ~/notes/todo last
    holds ~/notes/diary first
    has '/mnt/host/shared has been replaced, so the command can no longer write it' "$(cat /tmp/said)"

    nexus-fuse run --preset shell --write /mnt/host/shared --detach box
    sed -i s/second/third/ /mnt/host/shared
    wait_until nexus-fuse exec box -- grep -q "/mnt/host/shared ro," /proc/self/mountinfo
    has 'can no longer write it' "$(nexus-fuse stop box 2>&1)"
}

tracked_dotenv_files_are_masked() {
    held_project
    put .env.example PORT=80
    put .env.ci LEVEL=info
    git add -A
    git commit -qm examples
    put .env.example PORT=8080
    for name in .env.server '.env copy' .env2 .env_prod; do
        put "$name" $'PORT=3000\nHOOK=https://hooks.example.invalid/invented\n# SALT=invented'
    done
    holding --unmask PORT <<'END'
git add -A
lacks invented "$(cat .env* 2>&1; git diff --cached)"
git reset -q
has $'PORT=3000\nHOOK=' "$(cat .env2)"
holds .env.example PORT=8080
holds .env.ci LEVEL=info
put .env.test OWN=value
holds .env.test OWN=value
END
    has 'with stand-ins for its values: --unmask NAME would show one' "$said"
    holding --read .env2 <<<'lacks 3000 "$(cat .env.server)"; grep -q invented .env2; holds .env.test OWN=value'
}

lost_refs_are_named_and_brought_back() {
    held_project
    git tag -a -m old old
    git branch draft "$(git commit-tree -m chapter -p HEAD 'HEAD^{tree}')"
    git branch picked draft
    local before
    before=$(git show-ref -d --head; git reflog --all --format='%H %gD %gs' | sort)
    holding <<'END'
git branch -qD draft
git tag -d old
git switch -qc setup
echo 'use node' >.envrc
git add .envrc
git commit -qm setup
git switch -q -
git cherry-pick picked || git rev-parse CHERRY_PICK_HEAD
END
    has 'deleted the branch draft; deleted the tag old' "$said"
    has '1 commit' "$said"
    has .envrc "$said"
    git tag later
    nexus-fuse undo
    git tag -d later
    has "($before)" "($(git show-ref -d --head; git reflog --all --format='%H %gD %gs' | sort))"
    exits 1 git rev-parse -q --verify CHERRY_PICK_HEAD
    git fsck

    holding <<<'git reflog expire --expire=now --all'
    lacks 'deleted the' "$said"
}

tracked_a_change_goes_to_the_hard_link_that_it_names() {
    held_project
    put a old
    for name in b c d; do ln a $name; done
    holding <<'END'
cat a b c d >/dev/null
echo A >a
echo B >>b
chmod +x c
holds a A
holds d old
ln a e
echo E >>e
holds a $'A\nE'
END
    has '(a:A a:E b:old b:B c:old d:old)' "($(grep . a b c d | xargs))"
    [ -x c ]
    [ ! -x d ]
}
