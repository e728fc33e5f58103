//! Objects that vanish from a volume's bucket, or are damaged there (I23).

use std::fs;
use std::path::{Path, PathBuf};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Ended, Tool, wait_until};

use super::{RemoteVolume, TIMEOUT};

const COMPRESSED: &[&str] = &["--store-compression", "lz4"];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("lost objects: the cache repairs them", |lab| from_cache(lab, &[])),
        Case::new("lost objects: the cache repairs compressed ones", |lab| from_cache(lab, COMPRESSED)),
        Case::new("lost objects: the cache repairs one that only earlier backups need", of_earlier_backups),
        Case::new("lost objects: only their files fail, until they return", |lab| returning(lab, &[])),
        Case::new("lost objects: compressed ones return", |lab| returning(lab, COMPRESSED)),
        Case::new("lost objects: the claim is put back, but not by an old copy", claim),
    ]
}

/// A file, and the object that has its content.
struct Stored {
    name: &'static str,
    content: Vec<u8>,
    object: PathBuf,
    original: Vec<u8>,
}

/// Stores three files, each with a larger one beside it, and then damages their objects as their names say.
fn store_and_damage(lab: &Lab, far: &RemoteVolume) -> Check<Vec<Stored>> {
    let mut files = Vec::new();
    for name in ["deleted", "truncated", "bit-flipped"] {
        let before = far.server.blobs("volume")?;
        let content = far.file(name, 200_000 + name.len())?;
        far.file(&format!("{name}.padding"), 400_000)?;
        far.flush(lab)?;
        let new = far.server.blobs("volume")?.into_iter().find(|object| !before.contains(object));
        let Some(object) = new else { fail!("{name} has no object") };
        let original = fs::read(&object)?;
        let mut damaged = original.clone();
        match (name, damaged.get_mut(100_000)) {
            ("bit-flipped", Some(byte)) => *byte ^= 1,
            _ => damaged.truncate(100_000),
        }
        if name == "deleted" { fs::remove_file(&object) } else { fs::write(&object, damaged) }?;
        files.push(Stored { name, content, object, original });
    }
    Ok(files)
}

fn run(far: &RemoteVolume, command: &str, path: &Path) -> Check<Ended> {
    far.mount.program().args(command.split(' ')).arg(path).run()
}

fn await_health(far: &RemoteVolume) -> Check {
    let mut last = None;
    wait_until("the volume is healthy", TIMEOUT, || Ok(last.insert(run(far, "status", far.mount.point())?).code == 0))
        .during(format!("{last:?}"))
}

fn from_cache(lab: &Lab, flags: &[&str]) -> Check {
    let mut far = RemoteVolume::with(lab, "store", flags)?;
    let files = store_and_damage(lab, &far)?;
    far.mount.stop()?;
    let repaired = run(&far, "fsck --repair", far.mount.data())?;
    ensure!(
        repaired.code == 1 && repaired.out.contains("in its cache") && !repaired.out.contains("lost:"),
        "{repaired:?}"
    );
    far.mount.start()?;
    files.iter().try_for_each(|file| far.expect(file.name, &file.content))?;
    run(&far, "scrub", far.mount.point())?;
    // It does not wait for the repairs in the background.
    run(&far, "flush", far.mount.point())?.check()?;
    run(&far, "status", far.mount.point())?.check()?;
    ensure!(files.first().is_some_and(|file| file.object.exists()), "earlier backups still lack the deleted object");
    // The other two are repaired in new objects, which those backups do not know.
    let scrubbed = run(&far, "scrub", far.mount.point())?;
    ensure!(scrubbed.code == 1 && scrubbed.out.contains("may lack content"), "{scrubbed:?}");
    run(&far, "store set default --keep-backups 0 --mount", far.mount.point())?.check()?;
    run(&far, "gc", far.mount.point())?.check()?;
    run(&far, "scrub", far.mount.point())?.check()?;
    far.remount_empty()?;
    files.iter().try_for_each(|file| far.expect(file.name, &file.content))?;
    far.mount.stop()
}

fn of_earlier_backups(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    far.file("earlier", 200_000)?;
    far.flush(lab)?;
    let Some(object) = far.server.blobs("volume")?.pop() else { fail!("the file has no object") };
    let original = fs::read(&object)?;
    fs::remove_file(far.mount.point().join("earlier"))?;
    far.file("later", 100_000)?;
    far.flush(lab)?;
    fs::remove_file(&object).during("deleting the object")?;
    run(&far, "scrub", far.mount.point())?.check()?;
    ensure!(fs::read(&object).during("reading the object")? == original, "the object differs");
    far.flush(lab)?;
    let list = far.restore(&["--list"])?;
    ensure!(list.contains("complete") && !list.contains("lack"), "{list}");
    far.mount.stop()
}

fn returning(lab: &Lab, flags: &[&str]) -> Check {
    let mut far = RemoteVolume::with(lab, "store", flags)?;
    let point = far.mount.point().to_owned();
    let intact = far.file("intact", 100_000)?;
    far.flush(lab)?;
    let files = store_and_damage(lab, &far)?;
    far.mount.stop()?;
    fs::remove_dir_all(far.mount.data().join("cache"))?;
    let repaired = run(&far, "fsck --repair", far.mount.data())?;
    ensure!(repaired.code == 1 && repaired.out.contains("part of /deleted is gone"), "{repaired:?}");
    far.mount.start()?;
    far.expect("intact", &intact)?;
    let status = run(&far, "status", &point)?;
    ensure!(status.code == 1 && status.out.contains("/deleted"), "{status:?}");
    ensure!(run(&far, "scrub", &point)?.code == 1, "scrub overlooks the damage");
    let checked = run(&far, "fsck --deep", &point)?;
    for Stored { name, .. } in &files {
        ensure!(checked.out.contains(&format!("/{name}: ")) && !checked.out.contains("/intact"), "{checked:?}");
        let errno = fs::read(point.join(name)).err().and_then(|error| error.raw_os_error());
        ensure!(errno == Some(libc::EIO), "reading {name} gave {errno:?}");
        // Its object is now due for compaction.
        fs::remove_file(point.join(format!("{name}.padding")))?;
    }
    far.file("new", 1000)?;
    far.flush(lab)?;
    run(&far, "gc", &point)?.check()?;

    for file in &files {
        fs::write(&file.object, &file.original)?;
    }
    await_health(&far)?;
    files.iter().try_for_each(|file| far.expect(file.name, &file.content))?;
    far.mount.stop()?;
    far.mount.fsck()
}

fn claim(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let claim = far.server.claim("volume");
    let first = far.file("first", 1000)?;
    far.flush(lab)?;
    far.mount.stop()?;
    let old_copy = far.mount.data().with_extension("old");
    Tool::new("cp").arg("-a").arg(far.mount.data()).arg(&old_copy).ok()?;
    fs::remove_file(&claim)?;
    far.mount.start().during("mounting without the claim")?;
    fs::remove_file(&claim)?;
    let second = far.file("second", 2000)?;
    far.flush(lab).during("uploading without the claim")?;
    far.mount.stop()?;
    fs::remove_file(&claim)?;
    let refused = run(&far, "fsck --repair", &old_copy)?;
    ensure!(refused.code == 2 && !claim.exists(), "an old copy has claimed the store: {refused:?}");
    let repaired = run(&far, "fsck --repair", far.mount.data())?;
    ensure!(repaired.code == 0 && repaired.out.contains("NEXUS"), "{repaired:?}");
    far.mount.start()?;
    far.remount_empty()?;
    far.expect("first", &first)?;
    far.expect("second", &second)?;
    far.mount.stop()
}
