//! Zones whose members keep their content in buckets.

use std::fs;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use rustix::process::Signal;

use crate::zones::{Cluster, FAILOVER, Node, TIMEOUT, errno, expect, expect_cached};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::random::Random;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};

/// The size of a test file: several chunks and a short last one.
const LEN: usize = 3_000_000;

pub(super) fn in_bucket(lab: &Lab, server: &Server, name: &str, more: &[&str]) -> Check<Node> {
    let (url, endpoint) = (server.url(name), server.endpoint());
    let store = ["--store", &url, "--endpoint", &endpoint, "--store-backup", "none"];
    Node::customised(lab, name, |mount| server.credentials(mount.with_arguments(&store).with_arguments(more)))
}

/// The first node shares its directory with the others, without replicas.
fn share(nodes: Vec<Node>) -> Check<Cluster> {
    Cluster::of(nodes, &["--replicas", "1"])
}

/// Writes and flushes a file, so that it becomes one object in its store.
fn stored(node: &Node, name: &str, seed: u64) -> Check<Vec<u8>> {
    let bytes = Random::new(seed).bytes(LEN);
    fs::write(node.path(name), &bytes)?;
    node.mount.program().arg("flush").arg(node.mount.point()).ok()?;
    Ok(bytes)
}

fn knows_of(node: &Node, objects: usize) -> Check {
    wait_until(
        &format!("a member knows of {objects} objects"),
        TIMEOUT,
        || Ok(node.status()?.bucket_objects == objects),
    )
}

/// A member with the same bucket reads uncached content from it, even when the writer is down. Other members ask the
/// writer.
pub fn shared(lab: &Lab) -> Check {
    shared_with(lab, &[])
}

/// Runs [`shared`] with compression and encryption.
pub fn shared_transformed(lab: &Lab) -> Check {
    let key = format!("command:echo k:{}", "0f".repeat(32));
    shared_with(lab, &["--store-compression", "lz4", "--store-key", &key])
}

fn shared_with(lab: &Lab, coding: &[&str]) -> Check {
    let scratch = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &scratch)?;
    let alice = in_bucket(lab, &server, "alice", coding)?;
    fs::create_dir(&alice.zone)?;
    stored(&alice, "damaged", 1)?;
    let objects = server.blobs("alice")?;
    let before = stored(&alice, "before", 2)?;
    let mut cluster = share(vec![alice, in_bucket(lab, &server, "bob", coding)?, Node::new(lab, "carol")?])?;
    let (alice, bob) = (cluster.at(0)?, cluster.at(1)?);
    let (cached, evicted) = (stored(alice, "cached", 3)?, stored(alice, "evicted", 4)?);
    knows_of(bob, server.blobs("alice")?.len())?;
    let fetched = |node: &Node| status::store_counter(&node.mount, "bytes_down");

    expect(&bob.path("cached"), &cached)?;
    ensure!(fetched(bob)? == 0, "the store was asked for content that a member has cached");
    cluster.at_mut(0)?.stop()?;
    // Failed connections cause a backoff, but a read must bypass it.
    for _ in 0..8 {
        let read = errno(fs::read(cluster.at(2)?.path("cached")).map(drop));
        ensure!(read == Some(5), "reading unavailable content gave {read:?}, not EIO");
    }
    let alice = cluster.at_mut(0)?;
    fs::remove_dir_all(alice.mount.data().join("cache"))?;
    alice.mount.start()?;
    expect(&cluster.at(2)?.path("cached"), &cached)?;
    cluster.agree(TIMEOUT)?;
    let by_then = fetched(cluster.at(0)?)?;
    let [alice, bob, carol] = cluster.nodes.as_slice() else { fail!("three nodes") };
    expect(&bob.path("evicted"), &evicted)?;
    let (by_alice, by_bob) = (fetched(alice)? - by_then, fetched(bob)?);
    ensure!(by_alice == 0 && by_bob >= LEN as u64, "the writer has fetched {by_alice} bytes, the reader {by_bob}");
    expect(&carol.path("evicted"), &evicted)?;

    cluster.at_mut(0)?.mount.kill()?;
    expect(&cluster.at(1)?.path("before"), &before)?;
    let Some(object) = objects.first() else { fail!("no object") };
    let sound = fs::read(object)?;
    fs::write(object, sound.iter().zip(0..).map(|(byte, at)| byte ^ u8::from(at == 1000)).collect::<Vec<u8>>())?;
    let read = errno(fs::read(cluster.at(1)?.path("damaged")).map(drop));
    ensure!(read == Some(5), "reading a damaged object gave {read:?}, not EIO");
    fs::write(object, sound)?;
    expect(&cluster.at(1)?.path("damaged"), &Random::new(1).bytes(LEN))?;

    cluster.at_mut(0)?.mount.start()?;
    for name in ["before", "cached", "evicted"] {
        fs::remove_file(cluster.at(1)?.path(name))?;
    }
    knows_of(cluster.at(1)?, objects.len())?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// Reading another member's large file prefetches the next objects, within a bound.
pub fn ahead(lab: &Lab) -> Check {
    const MIB: usize = 1 << 20;
    let scratch = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &scratch)?;
    let alice = in_bucket(lab, &server, "alice", &[])?;
    fs::create_dir(&alice.zone)?;
    let bytes = Random::new(5).bytes(64 * MIB);
    fs::write(alice.path("large"), &bytes)?;
    alice.mount.program().arg("flush").arg(alice.mount.point()).ok()?;
    alice.mount.program().arg("evict").arg(alice.path("large")).ok()?;
    let cluster = share(vec![alice, in_bucket(lab, &server, "bob", &[])?])?;
    let bob = cluster.at(1)?;
    knows_of(bob, server.blobs("alice")?.len())?;
    // Bypass Linux's readahead, and read to the end of the second object.
    let direct = rustix::fs::OFlags::DIRECT.bits().cast_signed();
    fs::File::options()
        .read(true)
        .custom_flags(direct)
        .open(bob.path("large"))
        .and_then(|mut file| (0..64).try_for_each(|_| file.read_exact(&mut vec![0; MIB / 4])))?;
    let fetched = || status::store_counter(&bob.mount, "bytes_down").map(|bytes| bytes as usize / MIB);
    wait_until("the third object is being fetched", TIMEOUT, || Ok(fetched()? > 16))?;
    ensure!(fetched()? <= 48, "{} MiB were fetched for 16", fetched()?);
    // The start of the file may have left the cache, and fetching it again would evict the rest.
    std::os::unix::fs::FileExt::read_exact_at(&fs::File::open(bob.path("large"))?, &mut vec![0; 48 * MIB], 16 << 20)?;
    ensure!(fetched()? <= 96, "{} MiB were fetched: prefetched data was dropped before it was read", fetched()?);
    expect_cached(&bob.path("large"), &bytes)?;
    cluster.finish()
}

/// Reading another member's content does not involve the reader's own store.
pub fn own_store_down(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &scratch)?;
    let cluster = share(vec![Node::new(lab, "alice")?, in_bucket(lab, &server, "bob", &[])?])?;
    let bytes = stored(cluster.at(0)?, "file", 1)?;
    server.signal(Signal::STOP)?;
    let start_time = Instant::now();
    expect(&cluster.at(1)?.path("file"), &bytes)?;
    ensure!(start_time.elapsed() < FAILOVER, "reading took {:?}", start_time.elapsed());
    server.signal(Signal::CONT)?;
    cluster.finish()
}

/// Shares a directory whose content is in a store that only its node has.
pub fn added_store(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "folder")?;
    let alice = Node::new(lab, "alice")?;
    let url = format!("file://{}/store", scratch.path().display());
    alice.mount.program().args(["store", "add", "disk", &url, "--mount"]).arg(alice.mount.point()).ok()?;
    fs::create_dir(&alice.zone)?;
    alice.mount.program().arg("place").arg(&alice.zone).arg("disk").ok()?;
    let bytes = stored(&alice, "file", 1)?;
    let cluster = share(vec![alice, Node::new(lab, "bob")?])?;
    expect(&cluster.at(1)?.path("file"), &bytes)?;
    cluster.finish()
}

/// GC deletes the objects that only the zone used, and keeps one that it shares with the volume.
pub fn objects_are_freed(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &scratch)?;
    let cluster = share(vec![in_bucket(lab, &server, "alice", &[])?, in_bucket(lab, &server, "bob", &[])?])?;
    let (alice, bob) = (cluster.at(0)?, cluster.at(1)?);
    let has = |node: &Node, name, objects| {
        wait_until(&format!("{name} has {objects} objects"), TIMEOUT, || {
            node.mount.program().arg("gc").arg(node.mount.point()).ok()?;
            Ok(server.blobs(name)?.len() == objects)
        })
    };
    let outside = alice.mount.point().join("outside");
    fs::write(&outside, [7; 50_000])?;
    fs::write(alice.path("small"), "small")?;
    stored(alice, "a", 1)?;
    let bytes = stored(bob, "b", 2)?;
    bob.zone(&["leave", "zone"]).ok()?;
    has(bob, "bob", 0)?;
    expect(&alice.path("b"), &bytes)?;
    alice.zone(&["destroy", "zone", "--yes"]).ok()?;
    has(alice, "alice", 1)?;
    expect(&outside, &[7; 50_000])?;
    cluster.finish()
}

/// `warmup`, `evict` and `du` work in a zone, and a file stays in the page cache until it changes.
pub fn warmed(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "bucket")?;
    let server = Server::start(lab, &scratch)?;
    let mut cluster = share(vec![in_bucket(lab, &server, "alice", &[])?, Node::new(lab, "bob")?])?;
    let (alice, bob) = (cluster.at(0)?, cluster.at(1)?);
    let run = |node: &Node, command: &[&str]| node.mount.program().args(command).arg(node.path("warm")).ok();
    let has = |node: &Node, expected: &str| -> Check {
        let output = run(node, &["du", "--cached"])?.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(
            output.contains(&format!("PENDING PATH 2 MiB {expected} 0 B")),
            "expected {expected} to be cached: {output}"
        );
        Ok(())
    };
    let warm = Random::new(lab.seed).bytes(2 << 20);
    fs::write(alice.path("warm"), &warm)?;
    run(alice, &["flush"])?;
    run(alice, &["evict"])?;
    for node in [alice, bob] {
        has(node, "0 B")?;
        run(node, &["warmup"])?;
        has(node, "2 MiB")?;
    }
    // A walk from the zone's root enters its subdirectories.
    fs::create_dir(alice.path("below"))?;
    fs::write(alice.path("below/file"), &warm)?;
    let usage = alice.mount.program().args(["du", "--cached"]).arg(&alice.zone).ok()?;
    let words = usage.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(words.contains("PENDING PATH 4"), "expected both files to be counted: {usage}");
    for content in ["one", "two"] {
        // Keep size and mtime unchanged, which is all that Linux compares.
        Tool::shell(&format!("printf {content} 1<> same; touch -d @1 same")).within(&alice.zone).ok()?;
        (0..2).try_for_each(|_| expect(&bob.path("same"), content.as_bytes()))?;
    }
    // Larger than the daemon's in-memory cache.
    let large = vec![7; 40 << 20];
    fs::write(alice.path("large"), &large)?;
    let mut locker = lock_pages(&bob.path("large"))?;
    cluster.at_mut(0)?.mount.kill()?;
    expect(&cluster.at(1)?.path("warm"), &warm)?;
    expect(&cluster.at(1)?.path("large"), &large)?;
    // This closes its input.
    locker.wait()?;
    cluster.at_mut(0)?.mount.start()?;
    cluster.finish()
}

/// Starts a process that keeps a file in the page cache until its input closes.
///
/// Linux may reclaim clean pages at any time, and with DAMON it does so while memory is free. It does not reclaim locked
/// pages, but still drops them if the daemon invalidates them.
fn lock_pages(path: &Path) -> Check<Child> {
    let script = "import mmap, os, sys
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, int(sys.argv[2]), mmap.PROT_READ)
print(flush=True)
sys.stdin.read()";
    let flags = libc::MAP_SHARED | libc::MAP_LOCKED;
    let mut command = Command::new("python3");
    command.args(["-c", script]).arg(path).arg(flags.to_string());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let Some(output) = &mut child.stdout {
        output.read_exact(&mut [0]).during("cannot lock the pages")?;
    }
    Ok(child)
}
