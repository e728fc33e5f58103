//! Bad input is rejected with a clear message and a non-zero exit status, and changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::sandbox::{Ended, PROGRAM, Sandbox};

/// The modes and contents of everything under a directory.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
    let mut read_tree = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap().flatten() {
            let metadata = entry.metadata().unwrap();
            let mut content = Vec::new();
            if metadata.is_dir() {
                dirs.push(entry.path());
            } else if metadata.is_file() {
                fs::File::open(entry.path()).unwrap().read_to_end(&mut content).unwrap();
            }
            read_tree.insert(entry.path(), (metadata.permissions().mode(), content));
        }
    }
    read_tree
}

/// The paths that differ.
fn changes(before: &BTreeMap<PathBuf, (u32, Vec<u8>)>, after: &BTreeMap<PathBuf, (u32, Vec<u8>)>) -> Vec<PathBuf> {
    let names = before.keys().chain(after.keys());
    names.filter(|name| before.get(*name) != after.get(*name)).cloned().collect()
}

struct Case {
    name: &'static str,
    /// Shell commands that set up the case.
    scene: &'static str,
    words: &'static [&'static str],
    env: &'static [(&'static str, &'static str)],
    message: &'static [&'static str],
}

const DEFAULT: Case = Case { name: "", scene: "", words: &["mount", "m", "--data", "d"], env: &[], message: &[] };

#[test]
#[ignore = "needs root"]
fn bad_mount_points_and_settings_are_rejected() {
    let cases = [
        Case { name: "a file", scene: "touch m", message: &["m is not a directory"], ..DEFAULT },
        Case {
            name: "below a file",
            scene: "touch f",
            words: &["mount", "f/m", "--data", "d"],
            message: &["cannot create", "f/m"],
            ..DEFAULT
        },
        Case { name: "not empty", scene: "mkdir m; touch m/x", message: &["m is not empty", "nonempty"], ..DEFAULT },
        Case {
            name: "over its own data",
            scene: "mkdir m",
            words: &["mount", "m", "--data", "m/a/d", "-o", "nonempty"],
            message: &["would hide the data directory", "m/a/d"],
            ..DEFAULT
        },
        Case { name: "a dangling link", scene: "ln -s nowhere m", message: &["cannot create"], ..DEFAULT },
        Case {
            name: "cannot be made",
            words: &["mount", "/proc/nexus", "--data", "d"],
            message: &["cannot create /proc/nexus"],
            ..DEFAULT
        },
        Case {
            name: "data folder cannot be made",
            words: &["mount", "m", "--data", "/proc/nexus"],
            message: &["cannot create the data directory /proc/nexus"],
            ..DEFAULT
        },
        Case {
            name: "data folder is a file",
            scene: "touch d",
            message: &["cannot read the data directory", "/d: Not a directory"],
            ..DEFAULT
        },
        Case {
            name: "foreign folder",
            scene: "mkdir d; echo dear > d/letter",
            message: &["neither empty nor a Nexus volume", "letter"],
            ..DEFAULT
        },
        Case {
            name: "unknown option",
            words: &["mount", "m", "--data", "d", "-o", "ro,frobnicate"],
            message: &["unknown mount option 'frobnicate'"],
            ..DEFAULT
        },
        Case {
            name: "bad option value",
            words: &["mount", "m", "--data", "d", "-o", "uid=joe"],
            message: &["uid=joe", "number"],
            ..DEFAULT
        },
        Case {
            name: "bad size",
            words: &["mount", "m", "--data", "d", "--memory", "lots"],
            message: &["invalid size \"lots\""],
            ..DEFAULT
        },
        Case {
            name: "too little memory",
            words: &["mount", "m", "--data", "d", "--memory", "1M"],
            message: &["1 MiB is too little", "32 MiB"],
            ..DEFAULT
        },
        Case {
            name: "too much cache",
            words: &["mount", "m", "--data", "d", "-o", "memory=64M,cache_size=48M"],
            message: &["48 MiB is too much for caches"],
            ..DEFAULT
        },
        Case {
            name: "two volumes named",
            words: &["mount", "m", "--data", "d", "--volume", "v"],
            message: &["cannot be used with"],
            ..DEFAULT
        },
        Case {
            name: "hidden volume",
            words: &["mount", "m", "--volume", ".v"],
            message: &["must not be empty or begin with a dot"],
            ..DEFAULT
        },
        Case {
            name: "unknown metastore",
            env: &[("NEXUS_METASTORE", "sled")],
            message: &["NEXUS_METASTORE", "unknown metastore \"sled\": use redb or memory"],
            ..DEFAULT
        },
        Case {
            name: "unknown object store",
            env: &[("NEXUS_OBJECT_STORE", "tape")],
            message: &["NEXUS_OBJECT_STORE", "use local or memory"],
            ..DEFAULT
        },
        Case {
            name: "unknown key",
            scene: "printf 'memory = \"64M\"\\n\\ncolour = 1\\n' > c.toml",
            words: &["mount", "m", "--data", "d", "--config", "c.toml"],
            message: &["c.toml, line 3", "unknown field `colour`"],
            ..DEFAULT
        },
        Case {
            name: "broken file",
            scene: "printf 'log = \"info\\n' > c.toml",
            words: &["mount", "m", "--data", "d", "--config", "c.toml"],
            message: &["c.toml, line 1"],
            ..DEFAULT
        },
        Case {
            name: "no such file",
            words: &["mount", "m", "--data", "d", "--config", "c.toml"],
            message: &["cannot read the configuration file c.toml"],
            ..DEFAULT
        },
        Case {
            name: "nothing to unmount",
            scene: "mkdir m",
            words: &["umount", "m"],
            message: &["m is not a Nexus mount"],
            ..DEFAULT
        },
        Case {
            name: "nothing to remount",
            scene: "mkdir m",
            words: &["mount", "m", "-o", "remount,ro"],
            message: &["m is not a Nexus mount"],
            ..DEFAULT
        },
    ];
    for case in cases {
        let sandbox = Sandbox::new();
        assert_eq!(sandbox.script(case.scene).status, 0, "{}", case.name);
        let before = read_tree(sandbox.path());
        let mut command = sandbox.command(PROGRAM);
        command.args(case.words).envs(case.env.iter().copied());
        let ended = Ended::of(command.output().unwrap());
        assert!(ended.status == 1 || ended.status == 2, "{}: {ended:?}", case.name);
        ended.failed(ended.status, case.message);
        assert_eq!(changes(&before, &read_tree(sandbox.path())), Vec::<PathBuf>::new(), "{}", case.name);
    }
}

#[test]
#[ignore = "needs root"]
fn a_volume_or_mount_point_in_use_is_rejected() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    let point = sandbox.at("m").display().to_string();
    let pid = sandbox.pid("d").unwrap().as_raw_nonzero().to_string();
    // In the foreground it would be a second daemon.
    let in_use = ["is in use by process", &pid, &point, "umount"];
    sandbox.run(&["mount", "m2", "--data", "d", "--foreground"]).failed(1, &in_use);
    assert!(!sandbox.at("m2").exists());
    sandbox.ok(&["mount", "m2", "--data", "d"]);
    assert_eq!(sandbox.pid("d").unwrap().as_raw_nonzero().to_string(), pid);
    sandbox.ok(&["umount", "m2"]);
    sandbox.run(&["mount", "m", "--data", "d2"]).failed(1, &["is already mounted on", &point]);
    assert!(!sandbox.at("d2").exists());
    fs::write(sandbox.at("m/file"), "still served").unwrap();
    // Without its socket the daemon cannot be queried, and the volume is still locked.
    fs::remove_file(sandbox.at("d/control.sock")).unwrap();
    sandbox.run(&["fsck", "./d"]).failed(2, &["is in use by process", &pid]);
    sandbox.ok(&["umount", "m"]);
}

/// Damage to a volume. Each kind must be reported and left untouched.
type Harm = fn(&Path);

#[test]
#[ignore = "needs root"]
fn damage_to_an_unmounted_volume_is_reported() {
    let cases: [(&str, Harm, &[&str]); 10] = [
        (
            "other version",
            |d| edit(&d.join("FORMAT"), |text| text.replace("format 1", "format 9")),
            &["has volume format \"9\"", "reads format 1"],
        ),
        ("truncated FORMAT", |d| edit(&d.join("FORMAT"), |text| text[..30].to_owned()), &["FORMAT has"]),
        ("empty FORMAT", |d| edit(&d.join("FORMAT"), |_| String::new()), &["FORMAT does not begin"]),
        ("redb gone", |d| fs::remove_file(d.join("meta/root.redb")).unwrap(), &["root.redb is missing"]),
        ("redb cut short", |d| cut(&d.join("meta/root.redb"), 3), &["root.redb"]),
        ("redb emptied", |d| fs::write(d.join("meta/root.redb"), "").unwrap(), &["root.redb"]),
        ("redb header flipped", |d| flip(&d.join("meta/root.redb"), 0), &["root.redb"]),
        ("log gone", |d| fs::remove_dir_all(d.join("log")).unwrap(), &["log"]),
        ("segment gone", |d| fs::remove_file(largest(&d.join("segments"), ".seg")).unwrap(), &["is missing"]),
        ("segment cut short", |d| cut(&largest(&d.join("segments"), ".seg"), 64), &["truncated"]),
    ];
    for (name, harm, message) in cases {
        let sandbox = volume();
        sandbox.ok(&["umount", "m"]);
        fs::remove_dir(sandbox.at("m")).unwrap();
        is_refused(&sandbox, name, harm, message);
    }
}

#[test]
#[ignore = "needs root"]
fn damage_to_the_wal_after_a_crash_is_reported() {
    let cases: [(&str, Harm, &[&str]); 3] = [
        ("record flipped", |d| flip(&largest(&d.join("log"), ".log"), 5000), &["log"]),
        ("log cut short", |d| cut(&largest(&d.join("log"), ".log"), 4), &["log"]),
        ("log gone", |d| fs::remove_file(largest(&d.join("log"), ".log")).unwrap(), &["log"]),
    ];
    for (name, harm, message) in cases {
        let sandbox = volume();
        // Make the records durable and known to be durable, so that damage cannot pass for a torn write.
        for _ in 0..2 {
            let file = fs::File::create(sandbox.at("m/last")).unwrap();
            file.sync_all().unwrap();
        }
        sandbox.crash("d");
        assert_eq!(sandbox.script("umount -l \"$BOX/m\"; rmdir \"$BOX/m\"").status, 0);
        is_refused(&sandbox, name, harm, message);
    }
}

fn is_refused(sandbox: &Sandbox, name: &str, harm: Harm, message: &[&str]) {
    harm(&sandbox.at("d"));
    let before = read_tree(&sandbox.at("d"));
    let ended = sandbox.run(&["mount", "m", "--data", "d"]);
    assert_eq!(ended.status, 1, "{name}: {ended:?}");
    ended.failed(1, message);
    assert!(!sandbox.is_mounted("m") && !sandbox.at("m").exists(), "{name}");
    let mut changed = changes(&before, &read_tree(&sandbox.at("d")));
    changed.retain(|path| !is_bookkeeping(name, path));
    assert_eq!(changed, Vec::<PathBuf>::new(), "{name}");
    if name != "other version" {
        let check = sandbox.run(&["fsck", "./d"]);
        assert_eq!(check.status, 1, "{name}: {check:?}");
        assert!(check.out.contains("damage: ") && check.out.contains("DAMAGED"), "{name}: {check:?}");
    }
}

/// The files that a failed mount may change: the lock file, the daemon's log and, if the damage is found late, what
/// redb and the WAL write when they open.
fn is_bookkeeping(harm: &str, name: &Path) -> bool {
    let redb = !harm.starts_with("redb") && name.ends_with("root.redb");
    let log = harm.starts_with("segment") && name.parent().is_some_and(|dir| dir.ends_with("log"));
    redb || log || name.ends_with("LOCK") || name.ends_with("daemon.log")
}

#[test]
#[ignore = "needs root"]
fn damaged_content_is_found_by_a_deep_check() {
    let sandbox = volume();
    // Only sealed content has checksums, and `gc` seals it.
    fs::write(sandbox.at("m/large"), vec![0x11; 20 << 20]).unwrap();
    sandbox.ok(&["gc", "m"]);
    sandbox.ok(&["umount", "m"]);
    sandbox.ok(&["fsck", "--deep", "./d"]);
    let blob = largest(&sandbox.at("d/blobs"), "");
    flip(&blob, fs::metadata(&blob).unwrap().len() / 2);
    let check = sandbox.run(&["fsck", "--deep", "./d"]);
    assert_eq!(check.status, 1, "{check:?}");
    assert!(check.out.contains("damage: ") && check.out.contains("DAMAGED"), "{check:?}");
}

#[test]
#[ignore = "needs root"]
fn drivers_that_differ_from_the_volumes_are_rejected() {
    let sandbox = volume();
    sandbox.ok(&["umount", "m"]);
    let before = read_tree(&sandbox.at("d"));
    sandbox
        .run(&["mount", "m", "--data", "d", "--metastore", "memory"])
        .failed(1, &["was created with metastore redb and object store local", "not metastore memory"]);
    assert_eq!(changes(&before, &read_tree(&sandbox.at("d"))), Vec::<PathBuf>::new());
}

#[test]
#[ignore = "needs root"]
fn a_missing_fuse_device_is_reported() {
    let sandbox = Sandbox::new();
    let ended = sandbox.script(
        r#"
        mkdir dev; mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9
        unshare --mount --propagation private sh -euc 'mount --bind "$BOX/dev" /dev; exec "$PROGRAM" mount m --data d'
        "#,
    );
    ended.failed(1, &["/dev/fuse is missing", "modprobe fuse"]);
    assert!(!sandbox.at("d").exists() && !sandbox.at("m").exists(), "nothing may be made");
}

/// A mounted volume with some files.
fn volume() -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    for number in 0..100u8 {
        fs::write(sandbox.at("m").join(number.to_string()), vec![number; 10_000]).unwrap();
    }
    sandbox
}

fn edit(path: &Path, change: impl FnOnce(String) -> String) {
    let text = fs::read_to_string(path).unwrap();
    fs::write(path, change(text)).unwrap();
}

/// Truncates a file to 1/`parts` of its size.
fn cut(path: &Path, parts: u64) {
    let len = fs::metadata(path).unwrap().size();
    fs::File::options().write(true).open(path).unwrap().set_len(len / parts).unwrap();
}

fn flip(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
}

/// The largest file with this suffix under a directory.
fn largest(dir: &Path, suffix: &str) -> PathBuf {
    let files =
        read_tree(dir).into_iter().filter(|(path, _)| path.is_file() && path.to_string_lossy().ends_with(suffix));
    files.max_by_key(|(path, _)| fs::metadata(path).unwrap().len()).expect("a file to harm").0
}
