//! Bucket maintenance: compaction of sparse objects, repair after objects are lost, and releasing a prefix when its
//! store is removed.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};

/// How long background compaction may take, including grace periods, the wait for an idle copy, and its upload.
const COLLECTED: Duration = Duration::from_secs(180);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("mostly dead objects are compacted", emptied).long(),
        Case::new("fsck repairs a volume whose objects are lost", repaired).long(),
        Case::new("a prefix is free again once its store is removed", freed),
    ]
}

fn bytes(blobs: &[PathBuf]) -> u64 {
    // A blob may be deleted meanwhile.
    blobs.iter().filter_map(|blob| blob.metadata().ok()).map(|meta| meta.len()).sum()
}

fn emptied(lab: &Lab) -> Check {
    const FILES: usize = 2000;
    let mut far = RemoteVolume::with(lab, "store", &["--keep-backups", "0"])?;
    let mut random = Random::new(far.seed);
    let point = far.mount.point().to_owned();
    let of = |i: usize| Random::new(lab.seed ^ ((i as u64 + 1) << 20));
    let len = |i: usize| 4096 + of(i).below(60_000);
    let content = |i: usize| of(i).bytes(len(i) as usize);
    fs::create_dir(point.join("d"))?;
    for i in 0..FILES {
        fs::write(point.join(format!("d/{i}")), content(i))?;
    }
    far.flush(lab)?;
    let before = far.server.blobs("volume")?;
    let all: u64 = (0..FILES).map(len).sum();
    ensure!(bytes(&before) >= all, "{} bytes of {all} are in the bucket", bytes(&before));
    let mut kept: Vec<usize> = (0..FILES).collect();
    while kept.len() > FILES * 4 / 10 {
        let gone = kept.swap_remove(random.below(kept.len() as u64) as usize);
        fs::remove_file(point.join(format!("d/{gone}")))?;
    }
    let live: u64 = kept.iter().map(|i| len(*i)).sum();
    // No `gc` command is run: compaction must start by itself.
    wait_until("the bucket has shrunk", COLLECTED, || Ok(bytes(&far.server.blobs("volume")?) < 2 * live))?;
    let after = far.server.blobs("volume")?;
    println!(
        "        {FILES} files, {} left: {} MiB in {} objects, then {} MiB in {} for {} MiB that are live",
        kept.len(),
        bytes(&before) >> 20,
        before.len(),
        bytes(&after) >> 20,
        after.len(),
        live >> 20
    );
    far.flush(lab)?;
    far.remount_empty()?;
    for i in kept {
        far.expect(&format!("d/{i}"), &content(i))?;
    }
    far.finish()
}

fn repaired(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let kept = far.file("kept", 3 << 20)?;
    far.flush(lab)?;
    let before = far.server.blobs("volume")?;
    far.file("lost", 2 << 20)?;
    far.flush(lab)?;
    let lost: Vec<PathBuf> = far.server.blobs("volume")?.into_iter().filter(|blob| !before.contains(blob)).collect();
    ensure!(!lost.is_empty(), "the second file created no object");
    far.mount.stop()?;
    far.mount.fsck()?;
    let fsck =
        |far: &RemoteVolume, more: &[&str]| far.mount.program().arg("fsck").args(more).arg(far.mount.data()).run();
    let clean = fsck(&far, &["--repair"])?;
    ensure!(clean.code == 0 && clean.out.contains("nothing needed a repair"), "{clean:?}");
    // If the bucket is unreachable or is the wrong one, nothing counts as lost.
    far.server.stop()?;
    let away = fsck(&far, &["--repair"])?;
    ensure!(away.code > 1 && away.err.contains("s3://"), "without the server: {away:?}");
    far.server.resume()?;
    let claim = far.server.claim("volume");
    let elsewhere = far.server.dir().join("elsewhere");
    let volume = claim.with_file_name("");
    fs::rename(&volume, &elsewhere)?;
    let other = fsck(&far, &["--repair"])?;
    ensure!(other.code > 1 && other.err.contains("lost its ownership claim"), "in another bucket: {other:?}");
    // fsck may have left directories there.
    let _ = fs::remove_dir_all(&volume);
    fs::rename(&elsewhere, &volume)?;
    // Lose an object and its cached copy.
    for blob in &lost {
        fs::remove_file(blob)?;
    }
    fs::remove_dir_all(far.mount.data().join("cache"))?;
    ensure!(fsck(&far, &[])?.code == 1, "fsck finds nothing");
    let dry = fsck(&far, &["--repair", "--dry-run"])?;
    ensure!(dry.code == 1 && dry.out.contains("/lost would be gone"), "{dry:?}");
    let repaired = fsck(&far, &["--repair"])?;
    ensure!(repaired.code == 1 && repaired.out.contains("part of /lost is gone"), "{repaired:?}");
    ensure!(!repaired.out.contains("/kept"), "{repaired:?}");
    far.mount.start().during("after the repair")?;
    far.expect("kept", &kept)?;
    let errno = fs::read(far.mount.point().join("lost")).err().and_then(|error| error.raw_os_error());
    ensure!(errno == Some(rustix::io::Errno::IO.raw_os_error()), "lost content gave {errno:?}");
    let anew = far.file("lost", 1 << 20)?;
    far.flush(lab)?;
    far.remount_empty()?;
    far.expect("kept", &kept)?;
    far.expect("lost", &anew)?;
    far.mount.stop()?;
    far.mount.fsck()
}

fn freed(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let server = Server::start(lab, &scratch)?;
    let mut mount = server.credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?);
    mount.start()?;
    let volume = |arguments: &[&str]| Tool::new(&lab.binary).args(arguments).arg("--mount").arg(mount.point());
    let (url, endpoint) = (server.url("shared"), server.endpoint());
    volume(&["store", "add", "far", &url, "--endpoint", &endpoint]).ok()?;
    let dir = mount.point().join("dir");
    fs::create_dir(&dir)?;
    Tool::new(&lab.binary).arg("place").arg(&dir).arg("far").ok()?;
    fs::write(dir.join("file"), vec![1; 1 << 20])?;
    Tool::new(&lab.binary).arg("flush").arg(mount.point()).ok()?;
    fs::remove_dir_all(&dir)?;
    ensure!(server.claim("shared").exists(), "the claim object is missing");
    // With a foreign object under the prefix, the claim stays, and the command says so.
    let foreign = server.claim("shared").with_file_name("blobs").join("00000000000000aa");
    fs::create_dir_all(server.claim("shared").with_file_name("blobs"))?;
    fs::write(&foreign, "foreign")?;
    let mut reported = String::new();
    wait_until("nothing is placed there", TIMEOUT, || {
        let ended = volume(&["store", "rm", "far"]).run()?;
        reported = ended.out;
        Ok(ended.code == 0)
    })?;
    ensure!(reported.contains("still has objects that no file refers to"), "store rm printed {reported:?}");
    ensure!(server.claim("shared").exists(), "the claim was deleted although objects are left");
    fs::remove_file(&foreign)?;
    // Delete the claim by hand, as the message advises.
    fs::remove_file(server.claim("shared"))?;
    let output = volume(&["store", "add", "new", &url, "--endpoint", &endpoint]).ok()?;
    ensure!(output.contains("added store new"), "{output:?}");
    let output = volume(&["store", "rm", "new"]).ok()?;
    ensure!(output.contains("free for another volume"), "store rm printed {output:?}");
    ensure!(!server.claim("shared").exists(), "the claim is left");
    // Another volume can now use the prefix.
    let second = Scratch::new(&lab.scratch, "store")?;
    let mut other = server.mount(lab, &second, "shared")?;
    other.start()?;
    fs::write(other.point().join("file"), "theirs")?;
    Tool::new(&lab.binary).arg("flush").arg(other.point()).ok()?;
    other.stop()?;
    other.fsck()?;
    let refused = volume(&["store", "add", "taken", &url, "--endpoint", &endpoint]).run()?;
    ensure!(refused.code != 0 && refused.err.contains("choose a separate prefix"), "{refused:?}");
    mount.stop()?;
    mount.check_log()?;
    mount.fsck()
}
