//! The guarantees of the `.snapshots` directory, through each kind of mount.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::tool::Tool;
use rustix::fs::Access;
use rustix::io::Errno;

use super::fixture::{Fixture, fails_with, has_content, has_names, write_files};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new(".snapshots follows creations and removals at once", |lab| in_each_mount(lab, "", follows)),
        Case::new(".snapshots is hidden from find, tar and rm -r", |lab| in_each_mount(lab, "", hidden)),
        Case::new("a real entry named .snapshots wins", |lab| in_each_mount(lab, "", real_entry)),
        Case::new("a snapshot is read-only", |lab| in_each_mount(lab, "", read_only)),
        Case::new("a read never sees the bytes of a refused write", refused_bytes),
        Case::new("a snapshot's files have inode numbers of their own", |lab| in_each_mount(lab, "", own_inodes)),
        Case::new("a snapshot's files keep their identity across remounts", lasting_identity),
        Case::new(".snapshots fits 32-bit programs with readdir32", |lab| in_each_mount(lab, "readdir32", narrow)),
        Case::new(".snapshots works with root_only and strictatime", |lab| {
            let fixture = Fixture::with(lab, |mount| mount.with_options("root_only,strictatime"))?;
            follows(&fixture, &fixture.project)?;
            fs::write(fixture.project.join("a"), "one\n")?;
            read_only(&fixture, &fixture.project)?;
            let writable = rustix::fs::access(fixture.project.join(".snapshots/project-1/a"), Access::WRITE_OK);
            fails_with(Errno::ROFS, writable.map_err(Into::into))?;
            fixture.finish()
        }),
    ]
}

/// Runs a check on a fresh project in the plain mount, a further mount, a branch and a zone.
fn in_each_mount(lab: &Lab, options: &str, check: fn(&Fixture, &Path) -> Check) -> Check {
    let address = ports::address()?;
    let mut fixture = Fixture::with(lab, |mount| mount.with_options(options).with_arguments(&["--listen", &address]))?;
    let run = |fixture: &Fixture, dir: &Path| {
        write_files(dir, &[("a", "one\n"), ("sub/b", "two\n")])?;
        check(fixture, dir).during(dir.display())
    };
    run(&fixture, &fixture.root.join("plain"))?;
    run(&fixture, &fixture.branch(&fixture.project, "branch")?.join("dir"))?;
    fs::create_dir(fixture.root.join("zone"))?;
    fixture.ok("share zone")?;
    run(&fixture, &fixture.root.join("zone/nested"))?;
    let further = fixture.add_mount("further", "")?;
    run(&fixture, &further.join("local"))?;
    run(&fixture, &further.join("zone/crossed"))?;
    fixture.ok("umount ../further")?;
    fixture.command(["umount"]).arg(&fixture.root).within("/").ok()?;
    fixture.mount.ended()?;
    fixture.mount.check_log()
}

/// Takes a snapshot whose name is unique in the volume, and returns that name.
fn snapshot(fixture: &Fixture, dir: &Path, suffix: &str) -> Check<String> {
    let name = format!("{}-{suffix}", dir.file_name().unwrap_or_default().display());
    fixture.command(["snapshot", "create"]).arg(dir).arg(&name).ok().map(|_| name)
}

fn follows(fixture: &Fixture, dir: &Path) -> Check {
    let list = dir.join(".snapshots");
    fails_with(Errno::NOENT, fs::metadata(&list))?;
    let first = snapshot(fixture, dir, "1")?;
    has_names(&list, &[&first])?;
    fails_with(Errno::NOENT, fs::metadata(list.join(first.replace('1', "2"))))?;
    fs::write(dir.join("a"), "changed\n")?;
    let second = snapshot(fixture, dir, "2")?;
    has_names(&list, &[&first, &second])?;
    has_content(&list.join(&first).join("a"), "one\n")?;
    has_content(&list.join(&second).join("a"), "changed\n")?;

    fixture.ok(&format!("snapshot rm {first}"))?;
    has_names(&list, &[&second])?;
    fails_with(Errno::NOENT, fs::metadata(list.join(&first).join("a")))?;
    // The same name, for other content.
    snapshot(fixture, dir, "1")?;
    has_content(&list.join(&first).join("a"), "changed\n")?;
    fixture.ok(&format!("snapshot rm {first} {second}"))?;
    fails_with(Errno::NOENT, fs::metadata(&list))
}

fn hidden(fixture: &Fixture, dir: &Path) -> Check {
    let name = snapshot(fixture, dir, "1")?;
    has_content(&dir.join(".snapshots").join(&name).join("sub/b"), "two\n")?;
    let seen = Tool::shell("find .; tar cf - . | tar tf -; ls -aR").within(dir).ok()?;
    ensure!(seen.contains("./sub/b") && !seen.contains(".snapshots"), "{seen}");
    Tool::new("rm").arg("-r").arg(dir).ok()?;
    fails_with(Errno::NOENT, fs::metadata(dir))?;
    ensure!(
        fixture.ok("snapshot ls")?.lines().any(|line| line.starts_with(&name) && line.contains("(deleted)")),
        "lost"
    );
    Ok(())
}

fn real_entry(fixture: &Fixture, dir: &Path) -> Check {
    let list = dir.join(".snapshots");
    write_files(&list, &[("mine", "real\n")])?;
    let name = snapshot(fixture, dir, "1")?;
    has_names(&list, &["mine"])?;
    has_names(dir, &[".snapshots", "a", "sub"])?;
    fs::remove_dir_all(&list)?;
    has_content(&list.join(name).join(".snapshots/mine"), "real\n")
}

fn read_only(fixture: &Fixture, dir: &Path) -> Check {
    let top = dir.join(".snapshots").join(snapshot(fixture, dir, "1")?);
    let file = top.join("a");
    has_content(&file, "one\n")?;
    // A plain mount sees no opens, so there only the write fails.
    let overwrite = fs::OpenOptions::new().write(true).open(&file).and_then(|file| file.write_all_at(b"ONE\n", 0));
    for result in [
        overwrite,
        fs::write(&file, "truncated"),
        fs::write(top.join("new"), ""),
        fs::create_dir(top.join("new")),
        fs::create_dir(dir.join(".snapshots/new")),
        fs::remove_file(&file),
        fs::remove_dir(&top),
        fs::rename(&file, top.join("moved")),
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)),
    ] {
        fails_with(Errno::ROFS, result)?;
    }
    ensure!(fs::hard_link(&file, dir.join("linked")).is_err(), "a snapshot's file was linked");
    ensure!(fs::rename(&file, dir.join("moved")).is_err(), "a snapshot's file was moved");
    has_content(&file, "one\n")
}

fn refused_bytes(lab: &Lab) -> Check {
    let fixture = Fixture::with(lab, |mount| mount)?;
    write_files(&fixture.project, &[("a", "one\n")])?;
    let path = fixture.project.join(".snapshots").join(snapshot(&fixture, &fixture.project, "1")?).join("a");
    let (file, mut seen) = (fs::OpenOptions::new().read(true).write(true).open(path)?, [0; 4]);
    for round in 0..200 {
        file.read_exact_at(&mut seen, 0)?;
        ensure!(&seen == b"one\n", "the refused write of round {round} can be read");
        fails_with(Errno::ROFS, file.write_all_at(b"ONE\n", 0))?;
    }
    drop(file);
    fixture.finish()
}

fn own_inodes(fixture: &Fixture, dir: &Path) -> Check {
    let names = [snapshot(fixture, dir, "1")?, snapshot(fixture, dir, "2")?];
    let [first, second] = names.map(|name| dir.join(".snapshots").join(name));
    let mut inodes = vec![fs::metadata(dir.join(".snapshots"))?.ino()];
    for top in [dir, &first, &second] {
        inodes.extend([fs::metadata(top)?.ino(), fs::metadata(top.join("a"))?.ino()]);
    }
    ensure!(std::collections::BTreeSet::from_iter(&inodes).len() == inodes.len(), "{inodes:?}");
    fs::write(dir.join("a"), "two\n")?;
    ensure!(Tool::new("diff").arg("-r").args([dir, &first]).run()?.code == 1, "diff sees no difference");
    Tool::new("cp").arg("-a").args([first.join("a"), dir.join("a")]).ok()?;
    Tool::new("diff").arg("-r").args([dir, &first]).ok().map(drop)
}

/// NFS clients know a file by its handle, and backup programs by its inode number.
fn lasting_identity(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (dir, saved) = (fixture.project.clone(), fixture.outside("handle"));
    let day = |name: &str| dir.join(".snapshots").join(name);
    let take = |fixture: &Fixture, name: &str, text: &str| {
        write_files(&dir, &[("sub/ledger", text)])?;
        fixture.command(["snapshot", "create"]).arg(&dir).arg(name).ok().map(drop)
    };
    let numbers = || -> Check<Vec<u64>> {
        ["", "sub", "sub/ledger"].iter().map(|path| Ok(fs::metadata(day("nightly").join(path))?.ino())).collect()
    };
    let use_handle = |path: &Path| Tool::python(include_str!("handle.py")).arg(&saved).arg(path).ok();
    take(&fixture, "nightly", "monday")?;
    take(&fixture, "other", "tuesday")?;
    let first_numbers = numbers()?;
    use_handle(&day("nightly").join("sub/ledger"))?;
    ensure!(use_handle(&dir)?.trim() == "monday", "the handle does not open its file");

    for replaces_snapshot in [false, true] {
        if replaces_snapshot {
            fixture.ok("snapshot rm nightly")?;
            take(&fixture, "nightly", "wednesday")?;
        }
        fixture.mount.stop()?;
        fixture.mount.start()?;
        has_content(&day("other").join("sub/ledger"), "tuesday")?;
        ensure!(numbers()? == first_numbers, "the inode numbers {first_numbers:?} have changed");
        let opened = use_handle(&dir)?;
        let is_own_file = opened.trim() == "monday" && !replaces_snapshot;
        ensure!(is_own_file || opened.trim() == "ESTALE", "the handle of Monday's file gives {opened}");
    }
    fixture.finish()
}

fn narrow(fixture: &Fixture, dir: &Path) -> Check {
    own_inodes(fixture, dir)?;
    let listed = Tool::shell("find . .snapshots -printf '%i\\n'").within(dir).ok()?;
    ensure!(listed.lines().count() == 13 && listed.lines().all(|ino| ino.parse::<u32>().is_ok()), "{listed}");
    for entry in rustix::fs::Dir::new(fs::File::open(dir.join(".snapshots"))?)? {
        let entry = entry?;
        ensure!(i32::try_from(entry.offset()).is_ok() && u32::try_from(entry.ino()).is_ok(), "{entry:?}");
    }
    Ok(())
}
