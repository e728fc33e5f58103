//! The mount helpers, called directly as mount(8) calls them, and through mount(8) and umount(8).

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::time::SystemTime;

use super::sandbox::{Ended, PROGRAM, Sandbox, mounts};

fn helper(sandbox: &Sandbox, words: &[&str]) -> Ended {
    let path = sandbox.at("mount.fuse.nexus");
    if !path.exists() {
        symlink(PROGRAM, &path).unwrap();
    }
    Ended::of(sandbox.command(&path).args(words).output().unwrap())
}

#[test]
#[ignore = "needs root"]
fn a_volume_by_path_is_mounted_remounted_and_shown() {
    let sandbox = Sandbox::new();
    let data = sandbox.at("vol");
    let data = data.to_str().unwrap();
    let mounted = helper(&sandbox, &[data, "m", "-o", "rw,noatime,user=joe,x-systemd.automount"]);
    assert_eq!((mounted.status, mounted.out.as_str()), (0, ""), "{mounted:?}");
    let shown = mounts().into_iter().find(|(target, _, _)| *target == sandbox.at("m")).unwrap();
    assert_eq!((shown.1.as_str(), shown.2.as_str()), ("fuse.nexus", data));
    fs::write(sandbox.at("m/file"), "x").unwrap();

    assert_eq!(helper(&sandbox, &[data, "m", "-o", "remount,ro"]).status, 0);
    let error = fs::write(sandbox.at("m/file"), "y").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem);
    assert!(sandbox.ok(&["status", "m"]).contains("read-only"));
    assert_eq!(fs::read_to_string(sandbox.at("m/file")).unwrap(), "x");

    assert_eq!(helper(&sandbox, &[data, "m", "-o", "remount,rw"]).status, 0);
    fs::write(sandbox.at("m/file"), "y").unwrap();
    assert_eq!(fs::read_to_string(sandbox.at("m/file")).unwrap(), "y");
    assert!(!sandbox.ok(&["status", "m"]).contains("read-only"));
}

#[test]
#[ignore = "needs root"]
fn access_times_follow_a_remount() {
    let sandbox = Sandbox::new();
    let data = sandbox.at("vol");
    let data = data.to_str().unwrap();
    assert_eq!(helper(&sandbox, &[data, "m", "-o", "noatime"]).status, 0);
    let file = sandbox.at("m/file");
    fs::write(&file, "x").unwrap();
    let long_ago = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
    let times = fs::FileTimes::new().set_accessed(long_ago);
    fs::File::options().write(true).open(&file).unwrap().set_times(times).unwrap();
    fs::read(&file).unwrap();
    assert_eq!(fs::metadata(&file).unwrap().accessed().unwrap(), long_ago);
    assert_eq!(helper(&sandbox, &[data, "m", "-o", "remount,relatime"]).status, 0);
    // Linux caches the page, and only a read that reaches the daemon updates atime.
    fs::File::options().write(true).open(&file).unwrap().set_len(0).unwrap();
    fs::write(&file, "y").unwrap();
    fs::File::options().write(true).open(&file).unwrap().set_times(times).unwrap();
    nexus_harness::dentries::drop_unused(&sandbox.at("m")).unwrap();
    fs::read(&file).unwrap();
    nexus_harness::dentries::drop_unused(&sandbox.at("m")).unwrap();
    assert!(fs::metadata(&file).unwrap().accessed().unwrap() > long_ago);
}

#[test]
#[ignore = "needs root"]
fn wrong_calls_are_refused() {
    let sandbox = Sandbox::new();
    helper(&sandbox, &["only-one"]).failed(1, &["usage: mount.fuse.nexus NAME DIR"]);
    helper(&sandbox, &["./v", "m", "-o", "frobnicate"]).failed(32, &["unknown mount option 'frobnicate'"]);
    helper(&sandbox, &["./v", "m", "-o", "remount,ro"]).failed(32, &["not a Nexus mount"]);
    assert!(!sandbox.at("v").exists() && !sandbox.at("m").exists(), "nothing may be made");
    assert_eq!(helper(&sandbox, &["./v", "m", "-f", "-o", "ro"]).status, 0, "a fake mount");
    assert!(!sandbox.at("v").exists() && !sandbox.at("m").exists(), "nothing may be made");
    let sloppy = helper(&sandbox, &["./v", "m", "-s", "-v", "-o", "frobnicate,noexec"]);
    assert_eq!(sloppy.status, 0, "{sloppy:?}");
    assert!(sloppy.out.contains("mounted at"), "{sloppy:?}");
}

#[test]
#[ignore = "needs root"]
fn options_can_set_the_data_directory_and_memory_limit() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "-o", &format!("data={},memory=48M,cache_size=8M,subdir=/", sandbox.at("d").display())]);
    assert!(sandbox.ok(&["status", "-v", "m"]).contains("limit 48 MiB"));
    fs::create_dir_all(sandbox.at("m/a/b")).unwrap();
    fs::write(sandbox.at("m/a/b/file"), "x").unwrap();
    sandbox.ok(&["umount", "m"]);
    sandbox.ok(&["mount", "m", "--data", "d", "-o", "subdir=/a/b"]);
    assert_eq!(fs::read_to_string(sandbox.at("m/file")).unwrap(), "x");
    sandbox.ok(&["umount", "m"]);
    sandbox.run(&["mount", "m", "--data", "d", "-o", "subdir=/a/none"]).failed(1, &["subdir=/a/none"]);
    assert!(!sandbox.is_mounted("m"));
}

/// At boot, /etc/fstab is mounted without HOME, but a store's credentials may be in the home directory.
#[test]
#[ignore = "needs root"]
fn the_daemon_finds_its_home_when_the_variable_is_unset() {
    let sandbox = Sandbox::new();
    symlink(PROGRAM, sandbox.at("mount.fuse.nexus")).unwrap();
    let mounted = sandbox.command(sandbox.at("mount.fuse.nexus")).args(["./vol", "m"]).env_remove("HOME").output();
    assert_eq!(Ended::of(mounted.unwrap()).status, 0);
    let pid = sandbox.pid("vol").unwrap().as_raw_nonzero();
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap();
    assert!(environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(b"HOME=/")));
}

/// Runs in a private mount namespace, with its own fstab and the helpers overlaid on /usr/sbin.
#[test]
#[ignore = "needs root"]
fn mount_8_and_fstab_find_the_helper() {
    let sandbox = Sandbox::new();
    fs::create_dir_all(sandbox.at("over/up")).unwrap();
    fs::create_dir_all(sandbox.at("over/work")).unwrap();
    fs::create_dir(sandbox.at("m")).unwrap();
    let ended = sandbox.script(
        r#"
        unshare --mount --propagation private sh -euc '
            findmnt -rn -t fuse.nexus -o TARGET | xargs -r umount -icl || true
            mount -t tmpfs none "$BOX/over"
            mkdir "$BOX/over/up" "$BOX/over/work"
            sbin=$(readlink -f /sbin)
            mount -t overlay none -o "lowerdir=$sbin,upperdir=$BOX/over/up,workdir=$BOX/over/work" "$sbin"
            ln -sf "$PROGRAM" /sbin/mount.fuse.nexus
            ln -sf "$PROGRAM" /sbin/umount.fuse.nexus
            printf "%s %s fuse.nexus noatime,nofail 0 0\n" "$BOX/vol" "$BOX/m" > "$BOX/fstab"
            mount --bind "$BOX/fstab" /etc/fstab
            mount "$BOX/m"
            grep " $BOX/m fuse.nexus " /proc/mounts
            echo kept > "$BOX/m/file"
            umount "$BOX/m"
            mount -t fuse.nexus "$BOX/vol" "$BOX/m" -o ro
            cat "$BOX/m/file"
            ! touch "$BOX/m/file" 2>/dev/null
            mount -o remount,rw "$BOX/m"
            touch "$BOX/m/file"
            mount -o remount,ro "$BOX/m"
            ! touch "$BOX/m/file" 2>/dev/null
            umount "$BOX/m"
            mount "$BOX/m"
            touch "$BOX/m/file"
            umount -l "$BOX/m"
        '
        "#,
    );
    assert_eq!(ended.status, 0, "{ended:?}");
    assert!(ended.out.contains("kept"), "{ended:?}");
}

#[test]
#[ignore = "needs root"]
fn only_a_writable_mount_creates_a_volume_and_only_its_log_says_so() {
    let sandbox = Sandbox::new();
    helper(&sandbox, &["./v", "m", "-o", "ro"]).failed(32, &["there is no volume here", "-o ro"]);
    helper(&sandbox, &["./v", "m", "-o", "nocreate"]).failed(32, &["there is no volume here", "-o nocreate"]);
    assert!(!sandbox.at("v").exists() && !sandbox.at("m").exists(), "nothing may be made");
    let created = helper(&sandbox, &["~/v", "m"]);
    assert_eq!((created.status, &*created.out, &*created.err), (0, "", ""));
    let log = fs::read_to_string(sandbox.at("v/daemon.log")).unwrap();
    assert!(log.contains(&format!("new, empty volume in {}", sandbox.at("v").display())), "{log}");
    let further = helper(&sandbox, &["~/v", "further"]);
    assert_eq!((further.status, &*further.out, &*further.err), (0, "", ""));
}

#[test]
#[ignore = "needs root"]
fn a_bind_mount_and_its_original_are_unmounted_separately() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    assert_eq!(sandbox.script("mkdir m/sub part whole; mount --bind m/sub part; mount --bind m whole").status, 0);
    sandbox.ok(&["umount", "part"]);
    assert!(sandbox.is_mounted("m") && !sandbox.is_mounted("part"));
    let original = sandbox.run(&["umount", "m"]);
    assert!(original.status == 0 && original.err.contains("stays open"), "{original:?}");
    assert!(sandbox.at("whole/sub").is_dir());
    sandbox.ok(&["umount", "whole"]);
    assert_eq!(sandbox.pid("d"), None);
}

#[test]
#[ignore = "needs root"]
fn a_command_defaults_to_the_enclosing_mount() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    sandbox.ok(&["du", "--cached", "m", "--mount", "d"]);
    sandbox.ok(&["--mount", "m", "store", "ls"]);
    sandbox.run(&["du", "--cached", ".", "--mount", "m"]).failed(1, &["the volume that --mount names"]);
    let ended =
        sandbox.script(r#"mkdir m/sub; cd m/sub; NEXUS_DATA="$BOX/none" "$PROGRAM" gc; "$PROGRAM" gc --mount .."#);
    assert_eq!(
        (ended.status, ended.err),
        (0, format!("nexus-fuse: using the volume at {}\n", sandbox.at("m").display()))
    );
}

#[test]
#[ignore = "needs root"]
fn a_mount_can_be_made_in_another_namespace() {
    let sandbox = Sandbox::new();
    let ended = sandbox.script(
        r#"
        ln -s "$PROGRAM" mount.fuse.nexus; ln -s "$PROGRAM" umount.fuse.nexus; mkfifo ready
        # Copies of other tests' mounts would keep their volumes open.
        unshare --mount --propagation private sh -c '
            findmnt -rn -t fuse.nexus -o TARGET | xargs -r umount -icl; echo > ready; exec sleep 600' >/dev/null 2>&1 &
        other=$!; trap 'kill $other' EXIT; read -r _ < ready
        ./mount.fuse.nexus "$BOX/v" "$BOX/m" -N "/proc/$other/ns/mnt" -o nosymfollow
        grep -c " $BOX/m .*nosymfollow" "/proc/$other/mounts" /proc/self/mounts -h
        ./umount.fuse.nexus "$BOX/m" -N "$other"
        "#,
    );
    assert_eq!((ended.status, ended.out.as_str()), (0, "1\n0\n"), "{ended:?}");
    assert_eq!(sandbox.pid("v"), None);
}

#[test]
#[ignore = "needs root"]
fn errors_escape_control_characters() {
    let sandbox = Sandbox::new();
    sandbox.run(&["gc", "./a\nb\x1b"]).failed(1, &["a\\nb\\x1b"]);
    sandbox.run(&["mount", "m", "--memory", "a\nb"]).failed(2, &["'a\\nb'"]);
}

#[test]
#[ignore = "needs root"]
fn a_forced_unmount_ends_a_mount_that_is_in_use() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    let line = r#"ln -s "$PROGRAM" umount.nexus; echo kept > m/f; exec 3< m/f
        if ./umount.nexus m; then exit 9; fi; ./umount.nexus m -f"#;
    let ended = sandbox.script(line);
    assert!(ended.status == 0 && !sandbox.is_mounted("m"), "{ended:?}");
    sandbox.ok(&["mount", "m", "--data", "d"]);
    assert_eq!(std::fs::read_to_string(sandbox.at("m/f")).unwrap(), "kept\n");
    sandbox.ok(&["umount", "m"]);
}

#[test]
#[ignore = "needs root"]
fn a_tilde_in_the_path_of_the_configuration_file_is_expanded() {
    let sandbox = Sandbox::new();
    let ended = sandbox.script(r#"echo 'data = "d"' > c.toml; HOME=$BOX "$PROGRAM" mount m --config=~/c.toml"#);
    assert!(ended.status == 0 && sandbox.at("d/FORMAT").exists(), "{ended:?}");
    sandbox.ok(&["umount", "m"]);
}
