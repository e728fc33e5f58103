//! Mounts for root alone, where the kernel checks no permissions: what root is told there is what it would be
//! told elsewhere.

use super::ordinary_user::as_nobody;
use super::sandbox::Sandbox;

#[test]
fn root_finds_what_it_would_find_anywhere_and_nobody_else_comes_in() {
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
fn a_mount_for_others_does_not_become_one_and_only_root_makes_one() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    sandbox.run(&["mount", "m", "-o", "remount,root_only"]).failed(1, &["unmount ", "-o root_only"]);
    sandbox.ok(&["umount", "m"]);
    as_nobody(&sandbox, "true", "nexus-fuse mount m -o root_only")
        .failed(1, &["root_only is for mounts that root makes"]);
}
