//! Invariant I30 on a disk that metadata has filled: the volume mounts, and deleting frees the space.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use nexus_harness::tool::wait_until;

const IMAGE_MIB: u64 = 160;
/// The room that the files get. Another program has taken the rest.
const ROOM_BYTES: u64 = 10 << 20;
const FILES_PER_DIRECTORY: usize = 500;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("metadata-fills-the-disk", |lab| floods(lab, Place::Volume)).proves(Invariant(30)),
        Case::new("metadata-fills-the-disk-beside-a-snapshot", |lab| floods(lab, Place::BesideSnapshot))
            .proves(Invariant(30)),
        Case::new("metadata-fills-the-disk-in-a-zone", |lab| floods(lab, Place::Zone)).proves(Invariant(30)).heavy(),
        Case::new("disk-full-without-a-reserve", opens_read_only).proves(Invariant(30)),
        Case::new("disk-full-of-xfs", commands_reach_the_daemon),
    ]
}

/// Where the files are created.
#[derive(Clone, Copy, PartialEq)]
enum Place {
    Volume,
    BesideSnapshot,
    Zone,
}

/// A volume on a small disk. The fields are dropped in this order.
struct SmallDisk {
    mount: Mount,
    image: Image,
    _scratch: Scratch,
}

impl SmallDisk {
    fn new(lab: &Lab) -> Check<SmallDisk> {
        SmallDisk::of(lab, ImageKind::Ext4, IMAGE_MIB)
    }

    fn of(lab: &Lab, kind: ImageKind, mebibytes: u64) -> Check<SmallDisk> {
        lab.needs_mount()?;
        let scratch = Scratch::new(&lab.scratch, "metadata-full")?;
        let image = Image::new(&scratch, kind, mebibytes)?;
        let mut mount = lab.mount_on(&image.path().join("data"), &scratch)?;
        mount.add_arguments(&["--listen", &ports::address()?]);
        mount.start()?;
        Ok(SmallDisk { mount, image, _scratch: scratch })
    }

    fn ballast(&self) -> PathBuf {
        self.image.path().join("ballast")
    }

    fn free_bytes(&self) -> Check<u64> {
        let space = rustix::fs::statvfs(self.image.path())?;
        Ok(space.f_bavail * space.f_frsize)
    }

    /// Plays another program, which takes at most `bytes` of the disk.
    fn take(&self, bytes: u64) -> Check {
        let mut file = File::options().create(true).append(true).open(self.ballast())?;
        for _ in 0..bytes / 4096 {
            match file.write_all(&[1; 4096]) {
                Err(error) if error.kind() == ErrorKind::StorageFull => break,
                written => written?,
            }
        }
        Ok(())
    }

    fn take_the_rest(&self) -> Check {
        self.take(u64::MAX)
    }

    /// Unmounts a zone too.
    fn unmount(&mut self) -> Check {
        self.mount.program().arg("umount").arg(self.mount.point()).ok()?;
        self.mount.ended()
    }

    fn status(&self) -> Check<String> {
        let ended = self.mount.program().arg("status").arg(self.mount.point()).run()?;
        Ok(ended.out + &ended.err)
    }
}

/// Creates empty files until the disk is full. Returns their number.
fn flood(dir: &Path) -> Check<usize> {
    for number in 0..1_000_000 {
        let parent = dir.join((number / FILES_PER_DIRECTORY).to_string());
        let made = if number % FILES_PER_DIRECTORY == 0 { fs::create_dir(&parent) } else { Ok(()) };
        match made.and_then(|()| File::create(parent.join(format!("{number:0250}")))) {
            Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(number),
            created => drop(created?),
        }
    }
    fail!("the disk is never full")
}

fn count_files(dir: &Path) -> Check<usize> {
    fs::read_dir(dir)?.map(|entry| Ok(fs::read_dir(entry?.path())?.count())).sum()
}

fn floods(lab: &Lab, place: Place) -> Check {
    let mut disk = SmallDisk::new(lab)?;
    let (top, kept) = (disk.mount.point().join("top"), disk.mount.point().join("kept"));
    let dir = top.join("files");
    [&top, &kept].into_iter().try_for_each(fs::create_dir)?;
    fs::write(kept.join("text"), "text")?;
    match place {
        Place::Volume => {}
        Place::BesideSnapshot => {
            drop(disk.mount.program().args(["snapshot", "create", ".", "old"]).within(&kept).ok()?)
        }
        Place::Zone => drop(disk.mount.share(&top).args(["--mode", "fast"]).ok()?),
    }
    fs::create_dir(&dir)?;
    // The daemon may still be allocating WAL segments.
    while disk.free_bytes()? > ROOM_BYTES {
        disk.take(1 << 20)?;
    }
    let files = flood(&dir)?;
    ensure!(files > 2000, "only {files} files fit");

    let ballast_bytes = fs::metadata(disk.ballast())?.len();
    disk.take_the_rest()?;
    wait_until("status reports the full disk", Duration::from_secs(30), || Ok(disk.status()?.contains("is full")))?;
    let status = disk.status()?;
    ensure!(status.contains("\"old\"") == (place == Place::BesideSnapshot), "the wrong snapshots are named: {status}");
    for is_crash in [false, true, true, false] {
        if is_crash {
            disk.mount.kill()?
        } else {
            disk.unmount()?
        }
        disk.take_the_rest()?;
        disk.mount.start().during("on a full disk")?;
        let found = count_files(&dir)?;
        ensure!(found == files, "{found} of {files} files are left");
    }

    for entry in fs::read_dir(&dir)? {
        fs::remove_dir_all(entry?.path()).during("deleting on a full disk")?;
    }
    // The other program keeps what it had when the disk became full, so only what the files have taken can come back.
    File::options().write(true).open(disk.ballast())?.set_len(ballast_bytes)?;
    disk.mount.program().arg("gc").arg(disk.mount.point()).ok()?;
    wait_until("the space comes back", Duration::from_secs(60), || Ok(fs::create_dir(top.join("new")).is_ok()))?;
    ensure!(fs::read(kept.join("text"))? == b"text", "the other file has changed");
    fs::remove_file(disk.ballast())?;
    disk.unmount()?;
    disk.mount.fsck()
}

/// XFS needs free blocks to create even a socket.
fn commands_reach_the_daemon(lab: &Lab) -> Check {
    let mut disk = SmallDisk::of(lab, ImageKind::Xfs, 300)?;
    let point = disk.mount.point().to_owned();
    fs::write(point.join("big"), vec![1; 20 << 20])?;
    disk.mount.program().args(["snapshot", "create", ".", "old"]).within(&point).ok()?;
    fs::remove_file(point.join("big"))?;
    for is_crash in [true, false, false] {
        disk.take_the_rest()?;
        if is_crash {
            disk.mount.kill()?
        } else {
            disk.unmount()?
        }
        disk.take_the_rest()?;
        disk.mount.start().during("on a full disk")?;
    }
    disk.mount.program().args(["snapshot", "rm", "old"]).within(&point).ok()?;
    wait_until("the space comes back", Duration::from_secs(60), || {
        disk.mount.program().arg("gc").arg(&point).ok()?;
        Ok(disk.free_bytes()? > 8 << 20)
    })?;
    disk.unmount()
}

/// An earlier release could use up its reserve and its spare WAL segments, and leave changes in the WAL alone.
fn opens_read_only(lab: &Lab) -> Check {
    let mut disk = SmallDisk::new(lab)?;
    let file = disk.mount.point().join("file");
    fs::write(&file, "text")?;
    File::open(&file)?.sync_all()?;
    disk.mount.kill()?;
    for dir in ["meta", "log"] {
        for entry in fs::read_dir(disk.mount.data().join(dir))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "reserve" || extension == "spare") {
                fs::remove_file(path)?;
            }
        }
    }
    disk.take_the_rest()?;
    disk.mount.start().during("on a full disk")?;
    ensure!(fs::read(&file)? == b"text", "the file has changed");
    let refused = fs::write(&file, "other");
    ensure!(refused.as_ref().is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem), "{refused:?}");
    let status = disk.status()?;
    ensure!(
        status.contains("read-only") && status.contains("free or add 81 MiB"),
        "status does not say how much room is needed: {status}"
    );
    let json = disk.mount.program().arg("status").arg("--json").arg(disk.mount.point()).run()?.out;
    ensure!(json.contains("\"opened_read_only\""), "status --json does not say that the volume is read-only: {json}");
    disk.unmount()?;
    fs::remove_file(disk.ballast())?;
    disk.mount.start()?;
    fs::write(&file, "other").during("with room")?;
    disk.unmount()?;
    disk.mount.fsck()
}
