//! Space on a small disk: overwriting in place, fallocate(2), and blocks that a reflink copy shares.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use nexus_harness::tool::{Tool, wait_until};

const MIB: u64 = 1 << 20;
/// Enough for the WAL's three segments and about 100 MiB of content.
const SMALL_MIB: u64 = 200;
/// The smallest that mkfs.xfs makes.
const XFS_MIB: u64 = 320;

/// A file that takes three quarters of the free space is overwritten at random, deleted, and written again at once.
pub fn overwrite(lab: &Lab) -> Check {
    const BLOCK: u64 = 64 << 10;
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "overwrite")?;
    let image = Image::new(&scratch, ImageKind::Ext4, SMALL_MIB)?;
    let mut mount = start(lab, &image.path().join("data"), &scratch)?;
    let (path, mib) = (mount.point().join("table"), available(mount.point())? * 3 / 4 / MIB);
    let file = File::create(&path)?;
    write_mib(&file, mib)?;
    let (mut random, mut expected) = (Random::new(lab.seed), vec![1; (mib * MIB / BLOCK) as usize]);
    for done in 0..expected.len() {
        let block = random.next_u64() as usize % expected.len();
        let data = [done as u8; BLOCK as usize];
        file.write_all_at(&data, block as u64 * BLOCK).during(format!("after {done} overwrites of {mib} MiB"))?;
        expected.get_mut(block).into_iter().for_each(|byte| *byte = done as u8);
    }
    drop(file);
    mount.stop()?;
    mount.start()?;
    let content = fs::read(&path)?;
    let expected = expected.iter().map(|byte| [*byte; BLOCK as usize]);
    ensure!(content.chunks(BLOCK as usize).eq(expected), "the file has other content than was written");

    expect_full(write_mib(&File::create(mount.point().join("filler"))?, SMALL_MIB))?;
    fs::remove_file(&path)?;
    write_mib(&File::create(&path)?, mib / 2).during("right after a deletion")?;
    mount.stop()?;
    mount.fsck()
}

/// A reservation shows in statfs, outlives a crash, and holds against other files and other programs.
pub fn fallocate(lab: &Lab) -> Check {
    const RESERVED_MIB: u64 = 30;
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "fallocate")?;
    let image = Image::new(&scratch, ImageKind::Ext4, SMALL_MIB)?;
    let mut mount = start(lab, &image.path().join("data"), &scratch)?;
    let point = mount.point().to_owned();
    let open = |name: &str| File::options().write(true).create(true).truncate(false).open(point.join(name));
    let allocate = |name: &str, flags, len| io::Result::Ok(rustix::fs::fallocate(open(name)?, flags, 0, len)?);
    let empty = available(&point)?;
    allocate("first", FallocateFlags::empty(), RESERVED_MIB * MIB)?;
    allocate("second", FallocateFlags::KEEP_SIZE, RESERVED_MIB * MIB)?;
    let left = available(&point)?;
    ensure!(left.abs_diff(empty - 2 * RESERVED_MIB * MIB) < 3 * MIB, "statfs went from {empty} to {left} bytes");
    for flags in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE] {
        expect_full(allocate("third", flags, empty - RESERVED_MIB * MIB))?;
    }
    mount.kill()?;
    mount.start()?;
    // It may be less, as each start adds a segment to the log.
    let recovered = available(&point)?;
    ensure!(recovered < left + 3 * MIB, "statfs went from {left} to {recovered} bytes with a crash");

    expect_full(write_mib(&open("filler")?, SMALL_MIB))?;
    allocate("first", FallocateFlags::empty(), RESERVED_MIB * MIB).during("reserving a reserved range again")?;
    write_mib(&open("first")?, RESERVED_MIB).during("on a disk that other files have filled")?;
    fill_disk(image.path())?;
    write_mib(&open("second")?, RESERVED_MIB).during("on a disk that another program has filled")?;
    fs::remove_file(image.path().join("ballast"))?;

    fs::remove_file(point.join("filler"))?;
    fs::remove_file(point.join("first"))?;
    allocate("third", FallocateFlags::empty(), empty - 2 * RESERVED_MIB * MIB).during("right after a deletion")?;
    mount.stop()?;
    mount.fsck()
}

/// After `cp -a`, the log's blocks are copy-on-write in the original and in the copy. On a full disk, changes fail with
/// ENOSPC, and work again once there is space.
pub fn reflink_copy(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "reflink")?;
    let image = Image::new(&scratch, ImageKind::Xfs, XFS_MIB)?;
    let (data, copy) = (image.path().join("data"), image.path().join("copy"));
    let mut original = start(lab, &data, &scratch)?;
    fs::write(original.point().join("kept"), "kept")?;
    File::open(original.point().join("kept"))?.sync_all()?;
    let reflink = || Tool::new("cp").args(["-a", "--reflink=always"]).arg(&data).arg(&copy).ok();
    // The daemon must not rename or delete files under `cp`. The wait ends when its last thread has stopped.
    let Some(pid) = Pid::from_raw(original.pid()?.cast_signed()) else { fail!("the daemon has no pid") };
    kill_process(pid, Signal::STOP)?;
    waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED)?;
    let copied = reflink();
    kill_process(pid, Signal::CONT)?;
    copied?;
    survive_full_disk(&mut original, &image).during("the original")?;
    let second = Scratch::new(&lab.scratch, "reflink")?;
    // A new copy, as the original has unshared its blocks of the first.
    fs::remove_dir_all(&copy)?;
    reflink()?;
    survive_full_disk(&mut start(lab, &copy, &second)?, &image).during("the copy")
}

fn survive_full_disk(mount: &mut Mount, image: &Image) -> Check {
    let dir = mount.point().join(format!("dir-{}", mount.pid()?));
    fs::create_dir(&dir)?;
    fill_disk(image.path())?;
    let mut made = 0;
    // Long names, so that the log soon gets past the blocks that XFS has unshared ahead.
    let refused =
        (0..100_000).try_for_each(|number| fs::create_dir(dir.join(format!("{number:0250}"))).map(|()| made += 1));
    expect_full(refused)?;
    ensure!(mount.is_running()?, "the daemon exited: {}", mount.log_tail());
    ensure!(fs::read(mount.point().join("kept"))? == b"kept", "a file has changed");
    fs::remove_file(image.path().join("ballast"))?;
    fs::write(dir.join("later"), "later").during("with space again")?;
    mount.stop()?;
    mount.fsck()?;
    mount.start()?;
    let found = fs::read_dir(&dir)?.count();
    ensure!(found == made + 1, "{found} names, but {} were acknowledged", made + 1);
    mount.stop()
}

/// Mounts, and waits for the log's spare segments, which change the free space and the data directory.
fn start(lab: &Lab, data: &Path, scratch: &Scratch) -> Check<Mount> {
    let mut mount = lab.mount_on(data, scratch)?;
    mount.start()?;
    wait_until("the log has its spare segments", Duration::from_secs(60), || {
        let names = fs::read_dir(data.join("log"))?.collect::<io::Result<Vec<_>>>()?;
        Ok(names.iter().filter(|entry| entry.path().extension().is_some_and(|kind| kind == "spare")).count() >= 2)
    })?;
    Ok(mount)
}

fn available(point: &Path) -> Check<u64> {
    let space = rustix::fs::statvfs(point)?;
    Ok(space.f_bavail * space.f_frsize)
}

fn write_mib(file: &File, mib: u64) -> io::Result<()> {
    let data = vec![1; MIB as usize];
    (0..mib).try_for_each(|at| file.write_all_at(&data, at * MIB))?;
    file.sync_all()
}

/// Takes all free blocks of the file system at `dir`, as another program would, in the file `ballast`.
fn fill_disk(dir: &Path) -> Check {
    let (file, mut len, mut step) = (File::create(dir.join("ballast"))?, 0, 64 * MIB);
    while step >= 4096 {
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), len, step) {
            Ok(()) => len += step,
            Err(Errno::NOSPC) => step /= 2,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn expect_full(result: io::Result<()>) -> Check {
    match result {
        Err(error) if error.raw_os_error() == Some(Errno::NOSPC.raw_os_error()) => Ok(()),
        Err(error) => fail!("expected ENOSPC, got: {error}"),
        Ok(()) => fail!("expected ENOSPC, but the call succeeded"),
    }
}
