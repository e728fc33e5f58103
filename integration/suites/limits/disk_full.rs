//! A full disk under the data directory: writes fail with ENOSPC, nothing is lost, deleting works, and then writing
//! works again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use nexus_harness::tool::wait_until;

const FILE_BYTES: usize = 300_000;
const IMAGE_MIB: u64 = 512;

/// Fills the disk twice, with a restart and a SIGKILL while it is full.
pub fn run(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "disk-full")?;
    let image = Image::new(&scratch, ImageKind::Ext4, lab.shorten(IMAGE_MIB / 2, IMAGE_MIB))?;
    let mut mount = lab.mount_on(&image.path().join("data"), &scratch)?;
    mount.start()?;
    let mut random = Random::new(lab.seed);
    let mut files = BTreeMap::new();
    let point = mount.point().to_owned();
    for round in 0..2 {
        fill(&point, &mut random, &mut files).during(format!("filling, round {round}"))?;
        ensure!(mount.is_running()?, "the daemon exited: {}", mount.log_tail());
        check(&point, &files).during("while the disk is full")?;
        if round == 0 {
            mount.stop()?
        } else {
            mount.kill()?
        }
        mount.fsck()?;
        mount.start().during("on a full disk")?;
        check(&point, &files).during("restarted while the disk is full")?;

        // Deleting half of the files frees their space.
        let names: Vec<String> = files.keys().step_by(2).cloned().collect();
        for name in names {
            fs::remove_file(point.join(&name)).during("deleting on a full disk")?;
            files.remove(&name);
        }
        wait_until("the space comes back", Duration::from_secs(60), || {
            let name = format!("after-{round}");
            let content = random.bytes(20 * FILE_BYTES);
            match write(&point.join(&name), &content) {
                Ok(()) => {
                    files.insert(name, content);
                    Ok(true)
                }
                Err(error) if is_full(&error) => {
                    fs::remove_file(point.join(&name)).during("deleting on a full disk")?;
                    Ok(false)
                }
                Err(error) => Err(error.into()),
            }
        })?;
        check(&point, &files).during("after space came back")?;
    }
    mount.stop()?;
    mount.fsck()?;
    mount.start()?;
    check(&point, &files).during("in the end")?;
    mount.stop()
}

/// Cached copies of a store's content are evicted for local content, and content can be migrated off a full disk.
pub fn beside_a_store(lab: &Lab) -> Check {
    const FAR: usize = 200 << 20;
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "disk-full")?;
    let image = Image::new(&scratch, ImageKind::Ext4, IMAGE_MIB)?;
    let mut mount = lab.mount_on(&image.path().join("data"), &scratch)?;
    mount.start()?;
    let (far, near) = (mount.point().join("far"), mount.point().join("near"));
    [&far, &near].into_iter().try_for_each(fs::create_dir)?;
    let url = format!("file://{}", scratch.path().join("store").display());
    mount.program().args(["store", "add", "store", &url, "--mount"]).arg(mount.point()).ok()?;
    mount.program().arg("place").arg(&far).arg("store").ok()?;
    let mut random = Random::new(lab.seed);
    let sent = random.bytes(FAR);
    write(&far.join("file"), &sent).during("writing to the store")?;

    let mut files = BTreeMap::new();
    fill(&near, &mut random, &mut files)?;
    let bytes = files.len() * FILE_BYTES;
    ensure!(bytes > (IMAGE_MIB as usize - 150) << 20, "only {bytes} bytes fit next to the store's cache");
    mount.program().arg("migrate").arg(&near).arg("store").ok().during("moving content off a full disk")?;
    let content = random.bytes(100 << 20);
    write(&near.join("late"), &content).during("after the migration")?;
    files.insert("late".to_owned(), content);
    check(&near, &files)?;
    ensure!(fs::read(far.join("file"))? == sent, "the file in the store has changed");
    mount.stop()?;
    mount.fsck()
}

/// Snapshots, branches, merges and restores are refused on a full disk. Removing works, and frees the space.
pub fn with_snapshots(lab: &Lab) -> Check {
    const HELD_BYTES: usize = 24 << 20;
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "disk-full")?;
    let image = Image::new(&scratch, ImageKind::Ext4, IMAGE_MIB / 2)?;
    let mut mount = lab.mount_on(&image.path().join("data"), &scratch)?;
    mount.start()?;
    let (dir, filler, branch) =
        (mount.point().join("dir"), mount.point().join("filler"), scratch.path().join("branch"));
    [&dir, &filler, &branch].into_iter().try_for_each(fs::create_dir)?;
    let command = |line: &str| mount.program().args(line.split(' ')).within(&dir);
    let (mut random, mut files) = (Random::new(lab.seed), BTreeMap::new());
    write(&dir.join("old"), &random.bytes(HELD_BYTES))?;
    command("snapshot create . before").ok()?;
    fs::remove_file(dir.join("old"))?;
    let _detach = Detach(&branch);
    command("branch create . work --at").arg(&branch).ok()?;
    ["one", "two"].into_iter().try_for_each(|name| write(&branch.join(name), &random.bytes(HELD_BYTES)))?;
    fill(&filler, &mut random, &mut files)?;

    // GC may still free a little, so another program takes most of the reserve. The daemon notices within a second.
    let ballast = image.path().join("ballast");
    let space = rustix::fs::statvfs(image.path())?;
    write(&ballast, &vec![1; (space.f_bavail * space.f_frsize).saturating_sub(2 << 20) as usize])?;
    wait_until("the disk is full", Duration::from_secs(60), || {
        Ok(write(&mount.point().join("probe"), b"x").is_err_and(|error| is_full(&error)))
    })?;
    let listed =
        || Ok::<_, std::io::Error>((fs::read_dir(&dir)?.count(), fs::read_dir(dir.join(".snapshots"))?.count()));
    let before = listed()?;
    for line in ["snapshot create . new", "branch create . new", "merge work", "snapshot restore before"] {
        let ended = command(line).run()?;
        ensure!(ended.code != 0 && ended.err.contains("space left"), "`{line}` on a full disk: {}", ended.tail());
    }
    ensure!(listed()? == before, "a refused command has changed the directory or its snapshots");
    fs::remove_file(&ballast)?;

    let small = random.bytes(HELD_BYTES / 4);
    command("snapshot rm before").ok()?;
    write(&dir.join("after-snapshot"), &small).during("after removing the snapshot")?;
    fill(&filler, &mut random, &mut files)?;
    fs::remove_file(branch.join("one")).during("deleting in a branch on a full disk")?;
    wait_until("the deleted file's space comes back", Duration::from_secs(60), || {
        Ok(write(&dir.join("after-unlink"), &small).is_ok())
    })?;
    fill(&filler, &mut random, &mut files)?;
    command("branch rm work").ok()?;
    write(&dir.join("after-branch"), &small).during("after removing the branch")?;
    check(&filler, &files)?;
    mount.stop()?;
    mount.fsck()
}

/// Detaches a mount that a failed case has left.
struct Detach<'a>(&'a Path);

impl Drop for Detach<'_> {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.0, rustix::mount::UnmountFlags::DETACH);
    }
}

/// Writes files until one fails, and records those that were written and synced.
fn fill(point: &Path, random: &mut Random, files: &mut BTreeMap<String, Vec<u8>>) -> Check {
    for _ in 0..((2 * IMAGE_MIB) << 20) / FILE_BYTES as u64 {
        let name = format!("file{:016x}", random.next_u64());
        let content = random.bytes(FILE_BYTES);
        match write(&point.join(&name), &content) {
            Ok(()) => files.insert(name, content),
            Err(error) if is_full(&error) => {
                // This file's content is undefined, but it must be removable.
                return match fs::remove_file(point.join(&name)) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).during("removing"),
                    _ => Ok(()),
                };
            }
            Err(error) => fail!("expected ENOSPC, got {error}"),
        };
    }
    fail!("the disk is never full")
}

fn write(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn is_full(error: &std::io::Error) -> bool {
    error.raw_os_error() == Some(Errno::NOSPC.raw_os_error())
}

fn check(point: &Path, files: &BTreeMap<String, Vec<u8>>) -> Check {
    for (name, content) in files {
        let found = fs::read(point.join(name)).during(name)?;
        ensure!(found == *content, "{name} has wrong content, {} bytes", found.len());
    }
    let count = fs::read_dir(point)?.count();
    ensure!(count == files.len(), "{count} names, not {}", files.len());
    Ok(())
}
