//! `fsck --repair`: a volume that no longer mounts is made mountable, and lost data is named.

use std::fs;

use super::sandbox::Sandbox;

#[test]
#[ignore = "needs root"]
fn a_volume_whose_content_is_gone_is_repaired() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    fs::write(sandbox.at("m/empty"), "").unwrap();
    fs::write(sandbox.at("m/gone"), vec![1; 100_000]).unwrap();
    sandbox.run(&["fsck", "--repair", "m"]).failed(2, &["unmount it before repairing it"]);
    sandbox.ok(&["umount", "m"]);
    let output = sandbox.ok(&["fsck", "--repair", "d"]);
    assert!(output.contains("nothing needed a repair") && output.contains("no damage"), "{output}");

    // Delete all of the file's content, wherever it is stored.
    let find = "find \"$BOX/d/segments\" \"$BOX/d/blobs\" -type f ! -name counter";
    let removed = sandbox.script(&format!("{find} -print -delete"));
    assert_eq!((removed.status, removed.out.lines().count()), (0, 1), "{removed:?}");
    sandbox.run(&["mount", "m", "--data", "d"]).failed(1, &["is missing, though files refer to", "--repair"]);
    assert_eq!(sandbox.run(&["fsck", "d"]).status, 1);
    let dry = sandbox.run(&["fsck", "--repair", "--dry-run", "d"]);
    assert_eq!(dry.status, 1, "{dry:?}");
    assert!(
        dry.out.contains("lost: part of /gone would be gone") && dry.out.contains("nothing was changed"),
        "{dry:?}"
    );
    assert_eq!(sandbox.run(&["fsck", "d"]).status, 1, "a dry run has repaired something");

    let repaired = sandbox.run(&["fsck", "--repair", "d"]);
    assert_eq!(repaired.status, 1, "a file has lost bytes: {repaired:?}");
    for part in
        ["repair: /gone: 100000 bytes at 0 are lost", "lost: part of /gone is gone", "before-repair-", "no damage"]
    {
        assert!(repaired.out.contains(part), "no {part:?} in {repaired:?}");
    }
    assert!(fs::read_to_string(sandbox.at("d/repair.log")).unwrap().contains("/gone"));
    let again = sandbox.ok(&["fsck", "--deep", "d"]);
    assert!(again.contains("no damage") && again.contains("note: "), "{again}");

    sandbox.ok(&["mount", "m", "--data", "d"]);
    assert_eq!(fs::read(sandbox.at("m/empty")).unwrap(), b"");
    let read = fs::read(sandbox.at("m/gone")).unwrap_err();
    assert_eq!(read.raw_os_error(), Some(5), "{read}");
    assert_eq!(fs::metadata(sandbox.at("m/gone")).unwrap().len(), 100_000);
    fs::write(sandbox.at("m/gone"), "new").unwrap();
    assert_eq!(fs::read(sandbox.at("m/gone")).unwrap(), b"new");
    sandbox.ok(&["umount", "m"]);
    assert!(!sandbox.ok(&["fsck", "d"]).contains("are lost"));
}

#[test]
#[ignore = "needs root"]
fn damaged_metadata_is_fully_restored() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    let tree = "mkdir -p \"$BOX/m/a/b\"; for i in $(seq 200); do echo $i >\"$BOX/m/a/b/$i\"; done; ln \"$BOX/m/a/b/7\" \"$BOX/m/seven\"";
    assert_eq!(sandbox.script(tree).status, 0);
    sandbox.ok(&["umount", "m"]);
    sandbox.ok(&["mount", "m", "--data", "d"]);
    fs::rename(sandbox.at("m/a/b/8"), sandbox.at("m/eight")).unwrap();
    sandbox.ok(&["umount", "m"]);
    // Corrupt scattered sectors, as a failing disk does.
    let hurt = "f=\"$BOX/d/meta/root.redb\"; for at in $(seq 3 7 $(($(stat -c %s \"$f\") / 512 - 1))); do \
                dd if=/dev/urandom of=\"$f\" bs=512 count=1 seek=$at conv=notrunc status=none; done";
    assert_eq!(sandbox.script(hurt).status, 0);
    sandbox.run(&["mount", "m", "--data", "d"]).failed(1, &["root.redb is damaged", "--repair"]);
    let dry = sandbox.run(&["fsck", "--repair", "--dry-run", "d"]);
    assert!(dry.status == 1 && dry.out.contains("rebuilt from its local backup"), "{dry:?}");
    let repaired = sandbox.ok(&["fsck", "--repair", "d"]);
    assert!(repaired.contains("all changes since") && repaired.contains("no damage"), "{repaired}");
    sandbox.ok(&["mount", "m", "--data", "d"]);
    let sum = "cd \"$BOX/m\" && cat a/b/* eight | sort -n | tr '\\n' ' ' && stat -c %h seven";
    let read = sandbox.script(sum);
    let numbers: Vec<String> = (1..=200).map(|number| number.to_string()).collect();
    assert_eq!((read.status, read.out.trim()), (0, &*format!("{} 2", numbers.join(" "))));
    sandbox.ok(&["umount", "m"]);
    fs::remove_file(sandbox.at("d/meta/root.redb")).unwrap();
    let repaired = sandbox.ok(&["fsck", "--repair", "d"]);
    assert!(repaired.contains("root.redb is missing") && repaired.contains("1 repair\n"), "{repaired}");
    for damage in [Some("nonsense"), None] {
        let format = sandbox.at("d/FORMAT");
        damage.map_or_else(|| fs::remove_file(&format), |text| fs::write(&format, text)).unwrap();
        sandbox.run(&["mount", "m", "--data", "d"]).failed(1, &["FORMAT", "--repair"]);
        let repaired = sandbox.ok(&["fsck", "--repair", "d"]);
        assert!(repaired.contains("restored from its copy") && repaired.contains("1 repair\n"), "{repaired}");
    }
    sandbox.ok(&["mount", "m", "--data", "d"]);
    assert!(sandbox.at("m/eight").exists());
    sandbox.ok(&["umount", "m"]);
}

#[test]
#[ignore = "needs root"]
fn irreparable_damage_is_reported_as_such() {
    let sandbox = Sandbox::new();
    sandbox.ok(&["mount", "m", "--data", "d"]);
    sandbox.ok(&["umount", "m"]);
    fs::remove_dir_all(sandbox.at("d/rescue")).unwrap();
    fs::write(sandbox.at("d/meta/root.redb"), vec![7; 10_000]).unwrap();
    sandbox.run(&["mount", "m", "--data", "d"]).failed(1, &["root.redb is damaged", "--repair"]);
    for words in [&["fsck", "--repair", "d"][..], &["fsck", "--repair", "--dry-run", "d"]] {
        let refused = sandbox.run(words);
        refused.failed(2, &["root.redb is damaged", "--repair cannot fix"]);
        assert!(!refused.err.contains("lists all damage"), "the advice is circular: {refused:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn an_in_memory_volume_leaves_nothing_to_upload_or_check() {
    let sandbox = Sandbox::new();
    for (data, how) in [("a", &["--volatile"][..]), ("b", &["--metastore", "memory"][..])] {
        sandbox.ok(&[&["mount", "m", "--data", data][..], how].concat());
        fs::write(sandbox.at("m/file"), "x").unwrap();
        let ended = sandbox.run(&["umount", "m"]);
        assert_eq!((ended.status, ended.err.as_str()), (0, ""), "{ended:?}");
        let output = sandbox.ok(&["fsck", data]);
        assert!(output.contains("no damage") && output.contains("nothing of it is left"), "{output}");
        sandbox.run(&["fsck", "--repair", data]).failed(2, &["nothing of it is left"]);
    }
}
