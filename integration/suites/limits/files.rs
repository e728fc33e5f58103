//! Many open files, large files, fragmented files and sparse files.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::limits::{check_memory, memory_option};
use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::tool::wait_until;

const MIB: u64 = 1 << 20;

/// Opens and uses 10,000 files at once, half of them unlinked.
pub fn open_files(lab: &Lab) -> Check {
    const COUNT: u64 = 10_000;
    let limit = getrlimit(Resource::Nofile);
    let wanted = Some(COUNT + 200);
    if limit.current.is_some() && limit.current < wanted {
        setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum: limit.maximum.max(wanted) })
            .map_err(|error| Stop::Skipped(format!("cannot open so many files: {error}")))?;
    }
    let mut target = lab.target_with("open-files", Some(&memory_option()))?;
    let root = target.root().to_owned();
    let mut open = Vec::new();
    for number in 0..COUNT {
        let path = root.join(format!("file{number}"));
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path);
        let file = file.during(format!("file {number}"))?;
        file.write_all_at(format!("content {number}").as_bytes(), number)?;
        if number % 2 == 0 {
            fs::remove_file(&path)?;
        }
        open.push(file);
    }
    check_memory(&mut target)?;
    for (number, file) in open.iter().enumerate() {
        let expected = format!("content {number}");
        let mut found = vec![0; expected.len()];
        file.read_exact_at(&mut found, number as u64).during(format!("file {number}"))?;
        ensure!(found == expected.as_bytes(), "file {number} has wrong content");
        ensure!(file.metadata()?.nlink() == (number as u64) % 2, "file {number} has a wrong number of links");
    }
    drop(open);
    ensure!(fs::read_dir(&root)?.count() as u64 == COUNT / 2, "wrong number of names");
    check_memory(&mut target)?;
    target.finish()
}

/// Writes a 4 GiB file within the memory limit. Deleting it frees the disk space (invariant I5).
pub fn large_write(lab: &Lab) -> Check {
    let mut target = lab.target_with("large-write", Some(&memory_option()))?;
    let path = target.root().join("large");
    let mut file = File::create(&path)?;
    let total = 4096 * MIB;
    for at in (0..total).step_by(MIB as usize) {
        file.write_all(&block(at)).during(format!("at {at}"))?;
        if at % (256 * MIB) == 0 {
            check_memory(&mut target).during(format!("at {at}"))?;
        }
    }
    file.sync_all()?;
    drop(file);
    check_memory(&mut target)?;
    target.remount()?;
    let mut file = File::open(&path)?;
    ensure!(file.metadata()?.len() == total, "the size is {}", file.metadata()?.len());
    let mut buffer = vec![0; MIB as usize];
    for at in (0..total).step_by(MIB as usize) {
        file.read_exact(&mut buffer).during(format!("at {at}"))?;
        ensure!(buffer == block(at), "wrong content at {at}");
    }
    check_memory(&mut target)?;
    drop(file);
    fs::remove_file(&path)?;
    if let Some(mount) = target.mount() {
        let data = mount.data().to_owned();
        wait_until("the disk space is freed", Duration::from_secs(120), || Ok(disk_usage(&data)? < 1024 * MIB))?;
    }
    target.finish()
}

/// Writes pages in random order, like a database or disk image, then reads sequentially while rewriting some. The file
/// must soon be defragmented.
pub fn written_at_random(lab: &Lab) -> Check {
    const PAGE: usize = 4096;
    const PAGES: usize = 8192;
    let mut target = lab.target("written-at-random")?;
    let path = target.root().join("image");
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
    let mut random = Random::new(lab.seed);
    let mut expected = vec![0; PAGES * PAGE];
    let write = |page: usize, random: &mut Random, expected: &mut Vec<u8>| -> Check {
        let (at, bytes) = (page * PAGE, random.bytes(PAGE));
        file.write_all_at(&bytes, at as u64)?;
        expected.splice(at..at + PAGE, bytes);
        Ok(())
    };
    let mut order: Vec<usize> = (0..PAGES).collect();
    for at in (1..PAGES).rev() {
        order.swap(at, random.below(at as u64 + 1) as usize);
    }
    for page in order {
        write(page, &mut random, &mut expected)?;
    }
    let Some(mount) = target.mount() else { return target.finish() };
    let extents = || -> Check<usize> {
        let output = mount.program().arg("fsck").arg(mount.data()).ok()?;
        let before = output.split(" extents").next().and_then(|output| output.rsplit(' ').next()?.parse().ok());
        before.ok_or(output).map_err(Stop::Failed)
    };
    ensure!(extents()? > PAGES * 9 / 10, "the file has only {} extents before the first read", extents()?);
    let mut found = vec![0; expected.len()];
    wait_until("the file is defragmented", Duration::from_secs(60), || {
        for _ in 0..4 {
            write(random.below(PAGES as u64) as usize, &mut random, &mut expected)?;
        }
        // Reads from the page cache would not reach the daemon.
        fadvise(&file, 0, None, Advice::DontNeed)?;
        file.read_exact_at(&mut found, 0)?;
        ensure!(found == expected, "wrong content at {:?}", found.iter().zip(&expected).position(|(a, b)| a != b));
        Ok(extents()? < PAGES / 16)
    })?;
    drop(file);
    target.kill_and_remount()?;
    ensure!(fs::read(&path)? == expected, "wrong content after a kill");
    target.finish()
}

/// An 8 TiB file with a few widely spaced blocks of data.
pub fn sparse(lab: &Lab) -> Check {
    const SIZE: u64 = 8 << 40;
    let mut target = lab.target("sparse")?;
    let path = target.root().join("sparse");
    let offsets = [0, 5 << 30, 1 << 40, SIZE - 4096];
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
    file.set_len(SIZE)?;
    for offset in offsets {
        file.write_all_at(&[b'x'; 4096], offset)?;
    }
    drop(file);
    target.remount()?;
    let file = OpenOptions::new().read(true).write(true).open(&path)?;
    let meta = file.metadata()?;
    ensure!(meta.len() == SIZE, "the size is {}", meta.len());
    ensure!(meta.blocks() * 512 < 64 * MIB, "it takes {} blocks", meta.blocks());
    for (index, offset) in offsets.into_iter().enumerate() {
        let after = index.checked_sub(1).and_then(|before| offsets.get(before)).map_or(0, |before| before + 4096);
        if offset > 0 {
            ensure!(seek(&file, SeekFrom::Hole(after.saturating_sub(4096)))? == after, "no hole at {after}");
            ensure!(seek(&file, SeekFrom::Data(after))? == offset, "no data at {offset}");
        }
        let mut found = [0; 4096];
        file.read_exact_at(&mut found, offset)?;
        ensure!(found == [b'x'; 4096], "wrong content at {offset}");
    }
    let mut found = [1; 4096];
    file.read_exact_at(&mut found, 3 << 40)?;
    ensure!(found == [0; 4096], "a hole is not zeros");
    file.set_len(1 << 40)?;
    file.set_len(SIZE)?;
    file.read_exact_at(&mut found, 1 << 40)?;
    ensure!(found == [0; 4096], "truncated data reappeared");
    drop(file);
    target.finish()
}

/// One MiB of content for offset `at`. Each page encodes its own offset.
fn block(at: u64) -> Vec<u8> {
    let mut block = vec![0xa5; MIB as usize];
    for (page, bytes) in block.as_chunks_mut::<4096>().0.iter_mut().enumerate() {
        let stamp = (at + page as u64 * 4096).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
        for (byte, value) in bytes.iter_mut().step_by(512).zip(stamp) {
            *byte = value;
        }
    }
    block
}

/// The disk usage of a directory tree, in bytes.
pub fn disk_usage(dir: &Path) -> Check<u64> {
    let mut total = 0;
    let mut todo = vec![dir.to_owned()];
    while let Some(path) = todo.pop() {
        // Files may disappear during the walk.
        let Ok(listing) = fs::read_dir(&path) else { continue };
        for entry in listing.flatten() {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => todo.push(entry.path()),
                Ok(meta) => total += meta.blocks() * 512,
                Err(_) => {}
            }
        }
    }
    Ok(total)
}
