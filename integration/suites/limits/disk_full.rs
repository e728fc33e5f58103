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
    let image = Image::new(&scratch, ImageKind::Ext4, IMAGE_MIB)?;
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
