//! Mounts by ordinary users, through fusermount3. /dev/fuse may be restricted to root on the test machine, so the tests
//! run in a mount namespace with their own /dev.

use super::sandbox::{Ended, Sandbox};

/// Runs `text` as the user "nobody", in the sandbox, with a copy of the program.
pub fn as_nobody(sandbox: &Sandbox, before: &str, text: &str) -> Ended {
    let script = format!(
        r#"
        mkdir dev home
        mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9; mknod -m 666 dev/fuse c 10 229
        chown 65534:65534 home
        cp "$PROGRAM" nexus-fuse; chmod 755 nexus-fuse
        cat > script <<'END'
cd "$BOX/home"; export HOME="$BOX/home"
alias nexus-fuse="$BOX/nexus-fuse"
{text}
END
        unshare --mount --propagation private sh -euc '
            mount --bind "$BOX/dev" /dev
            {before}
            exec setpriv --reuid 65534 --regid 65534 --clear-groups sh -eu "$BOX/script"
        '
        "#
    );
    sandbox.script(&script)
}

#[test]
#[ignore = "needs root"]
fn a_user_mounts_uses_and_unmounts() {
    let sandbox = Sandbox::new();
    let ended = as_nobody(
        &sandbox,
        "true",
        r#"
        nexus-fuse mount m
        grep " $HOME/m fuse.nexus " /proc/mounts
        echo content > m/file
        test "$(stat -c %u m/file)" = 65534
        nexus-fuse status
        nexus-fuse status m | grep -q healthy
        nexus-fuse umount m
        nexus-fuse mount m --volume default
        cat m/file
        fusermount3 -u m
        nexus-fuse mount m
        nexus-fuse umount m
        nexus-fuse fsck
        "#,
    );
    assert_eq!(ended.status, 0, "{ended:?}");
    for part in [".local/state/nexus/default", "healthy", "content", "no damage"] {
        assert!(ended.out.contains(part), "no {part:?} in {ended:?}");
    }
}

/// mount(8) removes HOME from the environment when it mounts an /etc/fstab entry for a user.
#[test]
#[ignore = "needs root"]
fn a_users_volumes_are_found_without_home() {
    let sandbox = Sandbox::new();
    let ended = as_nobody(
        &sandbox,
        r#"sed "s|^nobody:.*|nobody:x:65534:65534::$BOX/home:/bin/sh|" /etc/passwd > "$BOX/passwd"
        mount --bind "$BOX/passwd" /etc/passwd"#,
        r#"
        env -u HOME "$BOX/nexus-fuse" mount m
        test -e .local/state/nexus/default/FORMAT
        nexus-fuse umount m
        "#,
    );
    assert_eq!(ended.status, 0, "{ended:?}");
}

#[test]
#[ignore = "needs root"]
fn a_missing_fusermount3_is_reported() {
    let sandbox = Sandbox::new();
    let hide = "for f in fusermount3 fusermount; do ! test -e /usr/bin/$f || mount --bind /dev/null /usr/bin/$f; done";
    let ended = as_nobody(&sandbox, hide, "PATH=/nowhere; $BOX/nexus-fuse mount m --data d");
    ended.failed(1, &["fusermount3 was not found", "package fuse3"]);
    assert!(!sandbox.at("home/d").exists() && !sandbox.at("home/m").exists(), "nothing may be made");
}

#[test]
#[ignore = "needs root"]
fn allow_other_needs_user_allow_other() {
    let sandbox = Sandbox::new();
    let ended = as_nobody(
        &sandbox,
        "printf \"\\n\" > $BOX/fuse.conf; ! test -e /etc/fuse.conf || mount --bind $BOX/fuse.conf /etc/fuse.conf",
        "nexus-fuse mount m -o allow_other",
    );
    ended.failed(1, &["user_allow_other", "/etc/fuse.conf"]);
}

#[test]
#[ignore = "needs root"]
fn without_allow_other_zones_are_served_within_the_mount() {
    let sandbox = Sandbox::new();
    let ended = as_nobody(
        &sandbox,
        "true",
        r#"
        nexus-fuse mount m --listen 127.0.0.1:0
        trap 'fusermount3 -uz m' EXIT
        mkdir m/p; echo content > m/p/file
        nexus-fuse share m/p
        nexus-fuse zone create z --mount m
        nexus-fuse zone mount z m/new
        echo more > m/new/file
        test "$(cat m/p/file m/new/file | xargs)" = "content more"
        test "$(grep -c " $HOME/m[ /]" /proc/mounts)" = 1
        "#,
    );
    assert_eq!(ended.status, 0, "{ended:?}");
}

#[test]
#[ignore = "needs root"]
fn a_volume_that_another_user_has_mounted_is_rejected() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    // Leave the daemon's lock as the only obstacle.
    let ended = as_nobody(&sandbox, r#"chown -R 65534 "$BOX/d""#, r#"nexus-fuse mount m --data "$BOX/d""#);
    ended.failed(1, &["is in use by process"]);
    assert!(!sandbox.at("home/m").exists());
}
