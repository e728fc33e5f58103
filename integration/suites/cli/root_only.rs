//! `-o root_only` mounts, where Linux checks no permissions. Root must get the same results as on any other mount.

use super::ordinary_user::as_nobody;
use super::sandbox::Sandbox;

#[test]
#[ignore = "needs root"]
fn root_gets_the_usual_permissions_and_other_users_none() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d", "-o", "root_only"]);
    let script = r#"
        # `!` would hide a failure from `set -e`.
        no() { if "$@" 2>/dev/null; then echo "should have failed: $*" >&2; exit 9; fi; }
        chmod 755 .
        cd m
        echo 'echo it runs' > file
        chmod 000 file
        test -r file; test -w file; test -x .
        no test -x file
        no ./file
        setfacl -m u::rwx,u:7:r file
        test "$(stat -c %A file)" = -rwxr-----
        setfacl -b file
        test "$(stat -c %A file)" = -rwx------
        test -x file; ./file
        setfacl -d -m u:7:rwx .
        touch heir; getfacl -cn heir | grep -q '^user:7:rwx'
        no setpriv --reuid 7 --regid 7 --clear-groups ls .
        no setpriv --reuid 7 --regid 7 --clear-groups cat heir
    "#;
    let ended = sandbox.script(script);
    assert_eq!((ended.status, ended.out.trim()), (0, "it runs"), "{ended:?}");
    sandbox.ok(&["mount", "m", "-o", "remount,ro,root_only"]);
    sandbox.ok(&["umount", "m"]);
}

#[test]
#[ignore = "needs root"]
fn root_only_needs_root_and_cannot_be_set_by_a_remount() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    sandbox.run(&["mount", "m", "-o", "remount,root_only"]).failed(1, &["unmount ", "-o root_only"]);
    sandbox.ok(&["umount", "m"]);
    as_nobody(&sandbox, "true", "nexus-fuse mount m -o root_only").failed(1, &["only root can mount with root_only"]);
}
