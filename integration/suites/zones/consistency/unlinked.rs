//! Files that are unlinked on one node while they are open on another.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{Advice, Mode, OFlags};
use rustix::process::Signal;

use crate::zones::{Cluster, Node, TIMEOUT};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::random::Random;
use nexus_harness::tool::{Tool, wait_until};

/// How long the unlinked files are kept in use.
const USED: Duration = Duration::from_secs(20);
/// A member that is unresponsive for this long loses its references.
const LEASE: Duration = Duration::from_secs(15);

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn inodes(node: &Node) -> Check<u64> {
    let stats = rustix::fs::statvfs(&node.zone)?;
    Ok(stats.f_files - stats.f_ffree)
}

/// Waits until each node reports `count` inodes.
fn await_inodes<'a>(nodes: impl IntoIterator<Item = &'a Node>, count: u64, limit: Duration) -> Check {
    for node in nodes {
        let mut found = 0;
        wait_until("unused inodes are freed", limit, || {
            found = inodes(node)?;
            Ok(found == count)
        })
        .during(format!("{found} inodes, {count} expected"))?;
    }
    Ok(())
}

fn opened(path: &Path) -> Check<File> {
    OpenOptions::new().read(true).write(true).open(path).during(path.display())
}

/// Asserts the content of an open file, bypassing the page cache.
fn expect_open(file: &File, at: u64, bytes: &[u8]) -> Check {
    rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?;
    let mut read = vec![0; bytes.len()];
    file.read_exact_at(&mut read, at).during("reading an unlinked file")?;
    ensure!(read == bytes, "an unlinked file has wrong content at {at}");
    Ok(())
}

/// The KiB of content in a node's data directory. Replicas are excluded, because they linger for some minutes.
fn content_kib(node: &Node) -> Check<u64> {
    let output = Tool::new("du")
        .args(["-sk", "--exclude=log", "--exclude=meta", "--exclude=mirror"])
        .arg(node.mount.data())
        .ok()?;
    let number = output.split_whitespace().next().and_then(|number| number.parse().ok());
    number.ok_or_else(|| nexus_harness::failure::Stop::Failed(format!("du said {output}")))
}

/// Files, a running executable, a directory and a FIFO are removed on one node while in use on another.
pub fn removed(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [a, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    await_inodes(&cluster.nodes, 2, TIMEOUT)?;
    let content = Random::new(11).bytes(24 << 20);
    for name in ["file", "replaced", "of its own"] {
        fs::write(c.path(name), &content)?;
    }
    fs::write(a.path("other"), "in its place")?;
    fs::create_dir(a.path("folder"))?;
    fs::copy("/bin/sleep", a.path("program"))?;
    fs::set_permissions(a.path("program"), fs::Permissions::from_mode(0o755))?;
    Tool::new("mkfifo").arg(a.path("pipe")).ok()?;

    let (file, replaced, own) =
        (opened(&b.path("file"))?, opened(&b.path("replaced"))?, opened(&b.path("of its own"))?);
    let pipe = opened(&b.path("pipe"))?;
    let dir = rustix::fs::open(b.path("folder"), OFlags::PATH | OFlags::DIRECTORY, Mode::empty())?;
    let start_time = Instant::now();
    let mut program = Running(Command::new(b.path("program")).arg("25").stdin(Stdio::null()).spawn()?);
    // This file is in Linux's cache, but not in use.
    fs::write(a.path("seen"), "x")?;
    fs::metadata(b.path("seen"))?;
    fs::metadata(c.path("seen"))?;
    // It is also cached under a second name.
    fs::hard_link(a.path("seen"), a.path("seen too"))?;
    fs::metadata(b.path("seen too"))?;

    for name in ["file", "program", "pipe", "seen", "seen too"] {
        fs::remove_file(a.path(name)).during(name)?;
    }
    fs::rename(c.path("other"), c.path("replaced"))?;
    fs::remove_dir(c.path("folder"))?;
    fs::remove_file(b.path("of its own"))?;
    // The root, "before" and the replacement, plus six in use: three files, the executable, the FIFO and the directory.
    let used = 3 + 6;
    await_inodes(&cluster.nodes, used, TIMEOUT)?;
    let mut round = 0u64;
    while start_time.elapsed() < USED {
        for (file, what) in [(&file, "removed"), (&replaced, "replaced"), (&own, "removed here")] {
            ensure!(file.metadata()?.nlink() == 0, "a file that was {what} has names");
            let at = round * 1_000_003 % (content.len() as u64 - 4096);
            let expected = content.get(at as usize..at as usize + 4096).unwrap_or_default();
            expect_open(file, at, expected).during(what)?;
            let text = format!("round {round} of {what}");
            let end = content.len() as u64 + 4096 * round;
            file.write_all_at(text.as_bytes(), end).during(what)?;
            expect_open(file, end, text.as_bytes()).during(what)?;
        }
        ensure!(pipe.metadata()?.nlink() == 0, "the pipe has a name");
        ensure!(rustix::fs::fstat(&dir)?.st_ino != 0, "the directory has no inode number");
        ensure!(program.0.try_wait()?.is_none(), "the program exited early");
        round += 1;
        std::thread::sleep(Duration::from_millis(250));
    }
    await_inodes(&cluster.nodes, used, TIMEOUT)?;
    let ended = program.0.wait()?;
    ensure!(ended.success(), "a program whose file was removed ended with {ended}");
    await_inodes(&cluster.nodes, used - 1, TIMEOUT)?;
    drop((file, replaced, own));
    await_inodes(&cluster.nodes, used - 4, TIMEOUT)?;
    drop((pipe, dir));
    await_inodes(&cluster.nodes, 3, TIMEOUT)?;
    cluster.agree(TIMEOUT)?;
    for node in [b, c] {
        wait_until("the disk space is freed", TIMEOUT, || {
            node.mount.program().arg("flush").arg(node.mount.point()).ok()?;
            node.mount.program().arg("gc").arg(node.mount.point()).ok()?;
            Ok(content_kib(node)? < 8 << 10)
        })
        .during(format!("{} KiB are left", content_kib(node)?))?;
    }
    cluster.finish()
}

/// The node that uses an unlinked file is killed, suspended, or removed from the zone.
pub fn lost(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 3)?;
    await_inodes(&cluster.nodes, 2, TIMEOUT)?;
    let leader = cluster.leader()?;
    let (holder, other) = ((leader + 1) % 3, (leader + 2) % 3);
    for name in ["killed", "back", "frozen", "out"] {
        fs::write(cluster.at(other)?.path(name), vec![7; 100_000])?;
    }

    // The daemon is killed and stays down past its lease.
    let held = opened(&cluster.at(holder)?.path("killed"))?;
    fs::remove_file(cluster.at(other)?.path("killed"))?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(inodes(cluster.at(other)?)? == 6, "a file in use was freed");
    cluster.at_mut(holder)?.mount.kill()?;
    let start_time = Instant::now();
    await_inodes([cluster.at(leader)?, cluster.at(other)?], 5, TIMEOUT)?;
    let took = start_time.elapsed();
    println!("    a killed node's file was freed after {took:?}");
    ensure!(took > LEASE / 2, "a killed node's file was freed after only {took:?}");
    drop(held);
    started(cluster.at_mut(holder)?)?;

    // The daemon restarts at once, which drops its references.
    let held = opened(&cluster.at(holder)?.path("back"))?;
    fs::remove_file(cluster.at(other)?.path("back"))?;
    cluster.at_mut(holder)?.mount.kill()?;
    drop(held);
    started(cluster.at_mut(holder)?)?;
    let start_time = Instant::now();
    await_inodes(&cluster.nodes, 4, TIMEOUT)?;
    println!("    a restarted node's file was freed {:?} later", start_time.elapsed());

    // The daemon is suspended past its lease, and gets ESTALE afterwards.
    let held = opened(&cluster.at(holder)?.path("frozen"))?;
    fs::remove_file(cluster.at(other)?.path("frozen"))?;
    let daemon = cluster.at(holder)?.mount.pid()?;
    signal(daemon, Signal::STOP)?;
    let start_time = Instant::now();
    let freed = await_inodes([cluster.at(leader)?, cluster.at(other)?], 3, TIMEOUT);
    let took = start_time.elapsed();
    signal(daemon, Signal::CONT)?;
    freed?;
    ensure!(took > LEASE / 2, "a suspended node's file was freed after only {took:?}");
    await_inodes(&cluster.nodes, 3, TIMEOUT)?;
    let reported = held.metadata().err().and_then(|error| error.raw_os_error());
    ensure!(reported == Some(rustix::io::Errno::STALE.raw_os_error()), "a file that was freed: {reported:?}");
    drop(held);

    // A removed member holds no references.
    let held = opened(&cluster.at(holder)?.path("out"))?;
    fs::remove_file(cluster.at(other)?.path("out"))?;
    let member = cluster.at(holder)?.member()?;
    cluster.at(other)?.zone(&["remove-member", "zone", &member]).ok()?;
    let start_time = Instant::now();
    await_inodes([cluster.at(leader)?, cluster.at(other)?], 2, TIMEOUT)?;
    ensure!(start_time.elapsed() < LEASE, "the zone waited for a removed member's lease");
    drop(held);
    let mut out = cluster.nodes.remove(holder);
    out.stop()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

fn started(node: &mut Node) -> Check {
    node.mount.start()?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(node.path("before").exists()))
}
