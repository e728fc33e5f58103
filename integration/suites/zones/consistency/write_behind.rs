//! Write-behind: writes are visible on their own node at once and replicated slightly later. They stay ordered with
//! other changes to the file, and lost writes are reported.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{SeekFrom as Seeks, seek};
use rustix::io::Errno;

use crate::zones::absences::await_rejected;
use crate::zones::{Cluster, Node, PROMPT, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

/// How long an uncommitted write may wait before it fails.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const WRITES: u64 = 2000;
const BLOCK: u64 = 512;

/// The log index that the node's state covers.
pub fn entries(node: &Node) -> Check<u64> {
    let digest: Value = status::parse(&node.zone(&["digest", "zone", "--json"]).ok()?)?;
    match digest.get("index").and_then(Value::as_u64) {
        Some(index) => Ok(index),
        None => fail!("no index in {digest}"),
    }
}

fn block(number: u64) -> Vec<u8> {
    (0..BLOCK).map(|n| (n.wrapping_mul(31).wrapping_add(number * 7) % 251) as u8).collect()
}

fn content(numbers: impl Iterator<Item = u64>) -> Vec<u8> {
    numbers.flat_map(block).collect()
}

/// A write is visible on its own node before it is replicated, and on other nodes after close.
pub fn seen(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    for (writer, reader, name) in [(a, b, "of a"), (b, a, "of b")] {
        let path = writer.path(name);
        let (mut file, before) = (File::create(&path)?, entries(writer)?);
        let mut other = File::open(&path)?;
        for number in 0..WRITES {
            file.write_all(&block(number))?;
            if number % 100 == 0 {
                let size = fs::metadata(&path)?.size();
                ensure!(size == (number + 1) * BLOCK, "{size} bytes after {} writes", number + 1);
                other.seek(SeekFrom::Start(number * BLOCK))?;
                let mut read = Vec::new();
                other.read_to_end(&mut read)?;
                ensure!(read == block(number), "write {number} is not read back");
            }
        }
        // SEEK_DATA and SEEK_HOLE see buffered writes.
        file.write_all_at(b"far", 1 << 30)?;
        let (end, hole) = (seek(&file, Seeks::Data(WRITES * BLOCK)), seek(&file, Seeks::Hole(0)));
        let within = |found: u64, at: u64| found.abs_diff(at) <= 4096;
        ensure!(end.is_ok_and(|end| within(end, 1 << 30)), "data is found at {end:?}");
        ensure!(hole.is_ok_and(|hole| within(hole, WRITES * BLOCK)), "a hole is found at {hole:?}");
        drop(file);
        let used = entries(writer)?.saturating_sub(before);
        println!("    {WRITES} writes in {used} entries");
        ensure!(used < WRITES / 10, "{WRITES} writes took {used} entries of the log");
        let seen = File::open(reader.path(name))?;
        let mut read = vec![0; (WRITES * BLOCK) as usize];
        seen.read_exact_at(&mut read, 0)?;
        ensure!(read == content(0..WRITES), "the other node reads wrong content");
        ensure!(seen.metadata()?.size() == (1 << 30) + 3, "{} bytes elsewhere", seen.metadata()?.size());
    }
    // Writes are also replicated while the file stays open.
    let mut file = File::create(a.path("open"))?;
    file.write_all(b"not closed")?;
    let elsewhere = b.path("open");
    wait_until("an open file's writes are seen", PROMPT, || Ok(fs::read(&elsewhere)? == b"not closed"))?;
    drop(file);
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Writes are ordered with earlier and later changes to the file.
pub fn in_order(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let path = a.path("file");
    let mut file = OpenOptions::new().create_new(true).read(true).write(true).open(&path)?;
    for round in 0..20u64 {
        file.write_all_at(&content(0..8), 0)?;
        file.set_len(3 * BLOCK)?;
        file.write_all_at(&block(9), 5 * BLOCK)?;
        rustix::fs::fallocate(
            &file,
            rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE,
            0,
            BLOCK,
        )?;
        file.write_all_at(&block(round), 6 * BLOCK)?;
        let hole = vec![0; BLOCK as usize];
        let gap = vec![0; 2 * BLOCK as usize];
        let parts = [hole, content(1..3), gap, block(9), block(round)].concat();
        expect(&path, &parts)?;
        file.sync_all()?;
        expect(&b.path("file"), &parts)?;
        // O_APPEND writes after the buffered data.
        let mut end = OpenOptions::new().append(true).open(&path)?;
        file.write_all_at(&block(1), 7 * BLOCK)?;
        end.write_all(b"end")?;
        expect(&path, &[parts, block(1), b"end".to_vec()].concat())?;
        file.set_len(0)?;
    }
    // An explicit mtime is not overwritten by a buffered write.
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    file.write_all(b"old")?;
    file.set_modified(long_ago)?;
    drop(file);
    let set = a.path("file").metadata()?.modified()?;
    ensure!(set == long_ago, "the time that was set is {set:?} now");
    wait_until("the time is set elsewhere", PROMPT, || Ok(b.path("file").metadata()?.modified()? == long_ago))?;
    for node in [a, b] {
        let set = node.path("file").metadata()?.modified()?;
        ensure!(set == long_ago, "the time that was set did not stay set: {set:?}");
    }
    // Copies and renames include buffered writes.
    Tool::shell(
        "exec 3>new; printf one >&3; cp --reflink=auto new copy; printf two >&3; mv new moved; grep -qx one copy",
    )
    .within(&a.zone)
    .ok()?;
    expect(&b.path("moved"), b"onetwo")?;
    expect(&b.path("copy"), b"one")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// A file's data, a chown to its present owner and its close add no log entry to those of the calls that must be on a
/// quorum when they return.
pub fn untar(lab: &Lab) -> Check {
    const FILES: u64 = 60;
    let cluster = Cluster::new(lab, 3)?;
    let (writer, reader) = (cluster.at(0)?, cluster.at(2)?);
    let source = writer.mount.point().join("source");
    fs::create_dir(&source)?;
    for number in 0..FILES {
        fs::write(source.join(number.to_string()), block(number))?;
    }
    Tool::shell("chmod 644 * && touch -d 2001-02-03 * && tar -cf ../files.tar *").within(&source).ok()?;
    // Both create a file and set its times. To restore the owner, tar creates it private and changes the mode last.
    for (owner, calls) in [("no-same-owner", 2), ("same-owner", 3)] {
        let dir = writer.path(owner);
        fs::create_dir(&dir)?;
        let before = entries(writer)?;
        let archive = writer.mount.point().join("files.tar");
        Tool::shell(&format!("umask 022 && tar --{owner} -xf '{}'", archive.display())).within(&dir).ok()?;
        let used = entries(writer)?.saturating_sub(before);
        println!("    tar --{owner}: {FILES} files in {used} entries");
        // A buffered change gets an entry of its own if tar is kept from running for 20 ms.
        ensure!((calls * FILES..(calls + 1) * FILES).contains(&used), "{used} entries for {FILES} files ({owner})");
        for number in 0..FILES {
            expect(&reader.path(owner).join(number.to_string()), &block(number))?;
        }
    }
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Without a quorum, write succeeds, but fsync and close report the loss. The write and all later ones are then
/// discarded locally too, and kept outside the zone.
pub fn lost(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    fs::write(cluster.at(0)?.path("file"), "as it was")?;
    fs::write(cluster.at(0)?.path("other"), "as it was")?;
    cluster.agree(TIMEOUT)?;
    // Both files are opened first: overwriting one that was opened without a quorum waits for it.
    let marker = cluster.at(0)?.mount.point().join("opened");
    let closing = {
        let path = cluster.at(0)?.path("other");
        let marker = marker.clone();
        std::thread::spawn(move || close_after_write(&path, &marker))
    };
    wait_until("the other file is open", TIMEOUT, || Ok(marker.exists()))?;
    let path = cluster.at(0)?.path("file");
    let file = OpenOptions::new().write(true).open(&path)?;
    cluster.at_mut(1)?.mount.kill()?;
    cluster.at_mut(2)?.mount.kill()?;
    let alone = cluster.at(0)?;
    let start_time = Instant::now();
    fs::remove_dir(marker)?;
    file.write_all_at(b"AS", 0)?;
    file.write_all_at(b"will be", 2)?;
    ensure!(start_time.elapsed() < PROMPT, "a write waited for others");
    expect(&path, b"ASwill be")?;
    // Closing a duplicate, as a child process does at exec, must not consume the error.
    drop(file.try_clone()?);
    let synced = file.sync_all();
    ensure!(errno(synced) == Some(Errno::IO.raw_os_error()), "fsync did not report the loss");
    ensure!(start_time.elapsed() < WRITE_TIMEOUT, "it took {:?}", start_time.elapsed());
    let Ok(closed) = closing.join() else { fail!("the thread panicked") };
    ensure!(closed?.contains("EIO"), "close did not report the loss");
    expect(&path, b"as it was").during("after the writes were lost")?;
    expect(&await_rejected(alone, "-file")?, b"ASwill be")?;
    expect(&await_rejected(alone, "-other")?, b"lost")?;
    cluster.at_mut(1)?.mount.start()?;
    cluster.at_mut(2)?.mount.start()?;
    // The open file is usable again.
    wait_until("writes succeed again", TIMEOUT, || {
        Ok(file.write_all_at(b"AS", 0).and_then(|()| file.sync_all()).is_ok())
    })?;
    for node in &cluster.nodes {
        wait_until("the zone is mounted", TIMEOUT, || Ok(node.path("file").exists()))?;
        let read = fs::read(node.path("file"))?;
        // A write whose outcome was unknown may have committed after all.
        ensure!(read == b"AS it was" || read == b"ASwill be", "it is {:?}", String::from_utf8_lossy(&read));
    }
    drop(file);
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Opens a file, creates `marker`, and writes once that is gone. Returns the name of the errno from close(2).
fn close_after_write(path: &Path, marker: &Path) -> Check<String> {
    let lines = "import errno, os, sys, time\n\
                 file = os.open(sys.argv[1], os.O_WRONLY)\n\
                 os.mkdir(sys.argv[2])\n\
                 while os.path.exists(sys.argv[2]):\n    time.sleep(0.01)\n\
                 os.write(file, b'lost')\n\
                 try:\n    os.close(file)\n\
                 except OSError as error:\n    print(errno.errorcode[error.errno])\n";
    Tool::python(lines).arg(path).arg(marker).ok()
}

/// A save commits the creation of its temporary file, the text at fsync, and the rename.
pub fn editor_save(lab: &Lab) -> Check {
    const SAVES: u64 = 30;
    let cluster = Cluster::new(lab, 2)?;
    let editor = cluster.at(0)?;
    let before = entries(editor)?;
    for number in 0..SAVES {
        let mut file = File::create(editor.path("text.tmp"))?;
        file.write_all(&content(number..number + 16))?;
        file.sync_all()?;
        drop(file);
        fs::rename(editor.path("text.tmp"), editor.path("text"))?;
    }
    let used = entries(editor)? - before;
    // The replaced files are freed in entries of their own.
    ensure!((3 * SAVES..5 * SAVES).contains(&used), "{used} entries for {SAVES} saves");
    expect(&cluster.at(1)?.path("text"), &content(SAVES - 1..SAVES + 15))?;
    cluster.finish()
}
