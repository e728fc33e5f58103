//! Nested zones.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, During, Stop, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

/// How long a change may block during a share, on a busy machine.
const PAUSE: Duration = Duration::from_secs(20);

fn remote() -> Option<i32> {
    Some(rustix::io::Errno::REMOTE.raw_os_error())
}

/// The errno of listing a directory, if that fails.
fn list(path: &Path) -> Option<i32> {
    errno(fs::read_dir(path).and_then(|mut entries| entries.next().transpose()).map(drop))
}

fn bytes(seed: u32, len: u32) -> Vec<u8> {
    (0..len).map(|n| ((n ^ seed).wrapping_mul(2_654_435_761) >> 24) as u8).collect()
}

fn share(node: &Node, path: &Path) -> Check<String> {
    Ok(node.mount.share(path).ok()?.trim().to_owned())
}

fn join(node: &Node, invite: &str, path: &Path) -> Check {
    node.mount.join(invite, path).ok().map(drop)
}

/// Calls stat on a file in a loop until `stop` is set. Returns the number of calls and the first error.
fn look(path: &Path, text: &[u8], stop: &AtomicBool) -> (u64, Option<String>) {
    let mut times = 0;
    while !stop.load(Ordering::Relaxed) {
        match fs::metadata(path) {
            Ok(found) if found.len() == text.len() as u64 => times += 1,
            Ok(found) => return (times, Some(format!("it has {} bytes", found.len()))),
            Err(error) => return (times, Some(error.to_string())),
        }
    }
    (times, None)
}

/// Creates files until `stop` is set. Returns their number and the longest latency.
fn make(dir: &Path, stop: &AtomicBool) -> Check<(u32, Duration)> {
    let (mut made, mut longest) = (0u32, Duration::ZERO);
    while !stop.load(Ordering::Relaxed) {
        let start_time = Instant::now();
        fs::write(dir.join(format!("made {made}")), made.to_string()).during(format!("file {made}"))?;
        longest = longest.max(start_time.elapsed());
        made += 1;
    }
    Ok((made, longest))
}

/// A directory of a zone is shared under concurrent stats and writes. It never disappears, no change is lost, and
/// non-members learn how to join.
pub fn within(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [a, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    let (large_a, large_b) = (bytes(1, 3_000_000), bytes(2, 4_000_000));
    let small_files = lab.shorten(30, 200);
    let inner = a.path("inner");
    fs::create_dir_all(inner.join("sub/deep"))?;
    fs::create_dir(a.path("beside"))?;
    fs::write(inner.join("of a"), &large_a)?;
    fs::write(b.path("inner").join("sub").join("of b"), &large_b)?;
    for number in 0..small_files {
        fs::write(c.path("inner").join("sub").join(format!("small {number}")), format!("of c {number}"))?;
    }
    std::os::unix::fs::symlink("sub/of b", inner.join("link"))?;
    fs::hard_link(inner.join("of a"), inner.join("sub/again"))?;
    Tool::shell("setfattr -n user.x -v y sub && chmod 1770 sub").within(&inner).ok()?;
    // The directory also contains a mount point.
    fs::write(inner.join("sub/deep/file"), "deep down")?;
    share(a, &inner.join("sub/deep"))?;
    expect(&inner.join("sub/deep/file"), b"deep down")?;
    let stop = AtomicBool::new(false);
    let invite = std::thread::scope(|scope| -> Check<String> {
        let (top, low, beside) = (inner.join("of a"), inner.join("sub/small 7"), b.path("beside"));
        let (stop, large) = (&stop, large_a.as_slice());
        let looking = [scope.spawn(move || look(&top, large, stop)), scope.spawn(move || look(&low, b"of c 7", stop))];
        let making = scope.spawn(move || make(&beside, stop));
        std::thread::sleep(Duration::from_millis(500));
        let mut shared = share(a, &inner);
        std::thread::sleep(Duration::from_millis(500));
        stop.store(true, Ordering::Relaxed);
        for looking in looking {
            let (times, wrong) = looking.join().map_err(|_| Stop::Failed("a reader panicked".into()))?;
            println!("    looked {times} times");
            if let Some(wrong) = wrong {
                shared = shared.and(Err(Stop::Failed(format!("while it was shared: {wrong}"))));
            }
        }
        let (made, longest) = making.join().map_err(|_| Stop::Failed("a writer panicked".into()))??;
        println!("    {made} files were created beside it, the slowest took {longest:?}");
        ensure!(longest < PAUSE, "a change waited {longest:?}");
        for number in 0..made {
            expect(&a.path("beside").join(format!("made {number}")), number.to_string().as_bytes())?;
        }
        shared
    })?;
    let whole = |node: &Node| -> Check {
        let inner = node.path("inner");
        expect(&inner.join("of a"), &large_a)?;
        expect(&inner.join("link"), &large_b)?;
        expect(&inner.join("sub/again"), &large_a)?;
        for number in 0..small_files {
            expect(&inner.join("sub").join(format!("small {number}")), format!("of c {number}").as_bytes())?;
        }
        let output = Tool::shell("getfattr -n user.x sub && stat -c %a sub").within(&inner).ok()?;
        ensure!(output.contains("user.x=\"y\"") && output.contains("1770"), "{output}");
        Ok(())
    };
    whole(a)?;
    expect(&inner.join("sub/deep/file"), b"deep down")?;
    fs::write(inner.join("after"), "x").during("writing in the new zone")?;
    // A non-member sees the mount point, and advice on joining.
    let place = b.path("inner");
    wait_until("non-members get EREMOTE", TIMEOUT, || Ok(list(&place) == remote()))?;
    ensure!(fs::metadata(&place).during("examining the mount point")?.is_dir(), "the mount point is gone");
    ensure!(errno(fs::metadata(place.join("of a")).map(drop)) == remote(), "a file of it is seen");
    ensure!(errno(fs::write(place.join("new"), "x")) == remote(), "a file was created in its place");
    let status = b.mount.program().arg("status").arg(b.mount.point()).ok()?;
    for words in ["has not joined zone inner at", "zone invite inner", "healthy"] {
        ensure!(status.contains(words), "status does not say {words:?}: {status}");
    }
    let listed = b.zone(&["ls"]).ok()?;
    ensure!(
        listed.lines().any(|line| line.contains("inner") && line.contains("not joined")),
        "zone ls does not list the unjoined zone"
    );
    ensure!(b.mount.log()?.contains("has not joined zone inner at"), "the log does not mention the unjoined zone");
    // Joining in place makes the files visible.
    join(b, &invite, &place)?;
    whole(b)?;
    ensure!(list(&place.join("sub/deep")) == remote(), "deep is accessible without joining");
    let deep = a.zone(&["invite", "deep"]).ok()?;
    join(b, deep.trim(), &place.join("sub/deep"))?;
    expect(&place.join("sub/deep/file"), b"deep down")?;
    fs::write(place.join("sub/deep/of b"), "x").during("writing in the innermost zone")?;
    expect(&inner.join("sub/deep/of b"), b"x")?;
    // A zone cannot be mounted inside itself.
    let outer = a.invite()?;
    fs::create_dir(place.join("sub/deep/loop")).during("mkdir in the innermost zone")?;
    let looped = b.mount.join(&outer, place.join("sub/deep/loop")).run()?;
    ensure!(looped.code != 0 && looped.err.contains("within itself"), "{looped:?}");
    // A non-member of the inner zone keeps full use of the outer one.
    c.zone(&["digest", "zone"]).ok()?;
    fs::write(c.path("beside").join("of c"), "x").during("writing as a non-member")?;
    cluster.agree(TIMEOUT)?;
    // The node that wrote the small files is lost for good. The inner zone does not depend on it.
    let mut cluster = cluster;
    drop(cluster.nodes.remove(2));
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    whole(a)?;
    whole(b)?;
    // Everything survives a restart.
    for node in &mut cluster.nodes {
        node.stop()?;
    }
    for node in &mut cluster.nodes {
        node.mount.start()?;
    }
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    for node in [a, b] {
        let deep = node.path("inner/sub/deep/file");
        wait_until("the zones are mounted again", TIMEOUT, || Ok(deep.exists()))?;
        expect(&deep, b"deep down")?;
        whole(node)?;
    }
    cluster.finish()
}

/// An interrupted share inside a zone leaves either a directory or a zone, and the other members continue.
pub fn interrupted(lab: &Lab) -> Check {
    for (step, is_zone) in [("share.filled:2", false), ("share.mounted:2", true)] {
        let outer = |name: &str, key: &str| Node::with_variable(lab, name, (key, step));
        let (mut a, b, c) = (outer("a", "NEXUS_FAILPOINT")?, outer("b", "NEXUS_NONE")?, outer("c", "NEXUS_NONE")?);
        fs::create_dir_all(a.path("sub/deeper"))?;
        fs::write(a.path("sub/deeper/file"), "text")?;
        let mut invite = share(&a, &a.zone)?;
        for node in [&b, &c] {
            join(node, &invite, &node.zone)?;
            invite = b.invite()?.trim().to_owned();
        }
        let shared = a.mount.share(a.path("sub")).run()?;
        ensure!(shared.code != 0, "{step} was not reached");
        wait_until("the daemon is gone", TIMEOUT, || Ok(!a.mount.is_running()?))?;
        // The write pause expires if the node that requested it is gone.
        let start_time = Instant::now();
        fs::write(b.path("meanwhile"), "x").during("a change while the sharer is gone")?;
        println!("    {step}: a change waited {:?}", start_time.elapsed());
        ensure!(start_time.elapsed() < Duration::from_secs(40), "it waited {:?}", start_time.elapsed());
        a.mount = a.mount.without_variable("NEXUS_FAILPOINT");
        a.mount.kill()?;
        a.mount.start()?;
        let file = a.path("sub/deeper/file");
        wait_until("the files are visible", TIMEOUT, || Ok(file.exists()))?;
        expect(&file, b"text")?;
        wait_until("the share is completed or rolled back", TIMEOUT, || {
            Ok(a.zones()?.get("sub").is_some_and(|zone| zone.members.len() == 1) == is_zone)
        })?;
        let at_b = b.path("sub/deeper/file");
        if is_zone {
            ensure!(errno(fs::read(&at_b).map(drop)) == remote(), "a zone that was not joined is seen");
            invite = a.zone(&["invite", "sub"]).ok()?.trim().to_owned();
        } else {
            expect(&at_b, b"text")?;
            wait_until("it can be shared again", TIMEOUT, || {
                let again = a.mount.share(a.path("sub")).run()?;
                invite = again.out.trim().to_owned();
                Ok(again.code == 0)
            })?;
        }
        let place = b.path("sub");
        wait_until("non-members get EREMOTE", TIMEOUT, || Ok(list(&place) == remote()))?;
        join(&b, &invite, &place)?;
        expect(&at_b, b"text")?;
        fs::write(a.path("sub/deeper/more"), "more")?;
        expect(&b.path("sub/deeper/more"), b"more")?;
        let cluster = Cluster::from(vec![a, b, c]);
        cluster.agree(TIMEOUT)?;
        cluster.finish()?;
    }
    Ok(())
}

/// Renaming a directory moves the zones below it on all nodes. A zone leaves the trash once any member mounts it again.
pub fn moved(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [a, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    fs::create_dir_all(a.path("above/inner"))?;
    fs::write(a.path("above/inner/file"), "text")?;
    let mut invite = share(a, &a.path("above/inner"))?;
    for node in [b, c] {
        let place = node.path("above/inner");
        wait_until("non-members get EREMOTE", TIMEOUT, || Ok(list(&place) == remote()))?;
        join(node, &invite, &place)?;
        invite = a.zone(&["invite", "inner"]).ok()?.trim().to_owned();
    }
    let open = fs::File::open(b.path("above/inner/file"))?;
    fs::rename(a.path("above"), a.path("below"))?;
    let lists = |node: &Node, name: &str| -> Check<bool> {
        Ok(node.zones()?.zones.iter().any(|zone| zone.mounts.contains(&node.path(name))))
    };
    for node in [a, b, c] {
        wait_until("the zone is mounted at its new path", TIMEOUT, || lists(node, "below/inner"))?;
        expect(&node.path("below/inner/file"), b"text")?;
    }
    ensure!(std::io::read_to_string(&open)? == "text", "an open file became unreadable");
    drop(open);
    // The node that unmounts the zone leaves it. The other members move it to the trash.
    a.mount.program().args(["zone", "unmount"]).arg(a.path("below/inner")).ok()?;
    for node in [b, c] {
        wait_until("it is in the trash", TIMEOUT, || node.has_in_trash("inner"))?;
    }
    b.mount.program().args(["zone", "restore", "inner"]).arg(b.path("again")).ok()?;
    wait_until("the zone is mounted where another member restored it", TIMEOUT, || lists(c, "again"))?;
    expect(&c.path("again/file"), b"text")?;
    ensure!(!c.has_in_trash("inner")?, "it is in the trash, and mounted");
    cluster.finish()
}

/// A witness of the inner zone has none of its files. It sees the mount point as a non-member does, and other commands
/// still work.
pub fn witnessed(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, b] = cluster.nodes.as_slice() else { fail!("two nodes") };
    fs::create_dir(a.path("inner"))?;
    fs::write(a.path("inner/file"), "text")?;
    share(a, &a.path("inner"))?;
    let invite = a.zone(&["invite", "inner", "--witness"]).ok()?;
    let point = b.mount.point();
    b.mount.program().args(["join", "--witness", invite.trim(), "--mount"]).arg(point).ok()?;
    wait_until("the witness gets EREMOTE", TIMEOUT, || Ok(list(&b.path("inner")) == remote()))?;
    let listed = b.zones()?;
    ensure!(listed.get("inner").is_some_and(|zone| zone.witness) && listed.elsewhere.is_empty(), "{listed:?}");
    b.mount.program().args(["zone", "mount", "zone"]).arg(point.join("also")).ok()?;
    expect(&point.join("also/before"), b"from before")?;
    let invite = a.zone(&["invite", "inner"]).ok()?;
    let early = b.mount.join(&invite, b.path("inner")).run()?;
    ensure!(early.code != 0 && early.err.contains("leave it first"), "{early:?}");
    b.zone(&["leave", "inner"]).ok()?;
    join(b, invite.trim(), &b.path("inner"))?;
    expect(&b.path("inner/file"), b"text")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
