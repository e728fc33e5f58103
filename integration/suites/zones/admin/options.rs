//! How mount options apply to zones, with and without a quorum.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::zones::{Cluster, Node, PROMPT, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

fn remount(node: &Node, options: &str) -> Check {
    let options = format!("remount,{options}");
    node.mount.program().args(["mount", "-o", &options]).arg(node.mount.point()).ok().map(drop)
}

/// Asserts that mkdir fails with `by` after about `seconds`.
fn refused(path: &Path, by: rustix::io::Errno, seconds: u64) -> Check {
    let start_time = Instant::now();
    let failed = errno(fs::create_dir(path));
    let took = start_time.elapsed();
    ensure!(failed == Some(by.raw_os_error()), "a change failed with {failed:?}, not with {by:?}");
    let least = Duration::from_secs(seconds);
    ensure!(took >= least && took < least + Duration::from_secs(4), "it took {took:?}, not {seconds} s");
    Ok(())
}

/// A zone inherits `nosuid`, `nodev`, `noexec` and `ro` from the surrounding mount, so other nodes cannot bypass them.
pub fn within(lab: &Lab) -> Check {
    use rustix::fs::StatVfsMountFlags as Flags;
    let cluster = Cluster::customised(lab, 1, |mount| mount.with_options("nosuid,nodev,noexec"))?;
    let node = cluster.at(0)?;
    let safe = Flags::NOSUID | Flags::NODEV;
    for (change, expected) in
        [(None, safe | Flags::NOEXEC), (Some("ro,exec"), safe | Flags::RDONLY), (Some("rw"), safe)]
    {
        change.map_or(Ok(()), |options| remount(node, options))?;
        let flags = rustix::fs::statvfs(&node.zone)?.f_flag & (safe | Flags::NOEXEC | Flags::RDONLY);
        ensure!(flags == expected, "after {change:?} the zone is mounted with {flags:?}");
    }
    fs::write(node.path("new"), "written")?;
    cluster.finish()
}

/// Without a quorum, changes fail with the configured timeout and errno, also after a remount. Reads still work unless
/// the mount is strict.
pub fn without_quorum(lab: &Lab) -> Check {
    use rustix::io::Errno;
    let mut cluster = Cluster::customised(lab, 2, |mount| mount.with_options("zone_timeout=2,zone_errno=EROFS"))?;
    fs::write(cluster.at(0)?.path("kept"), "kept")?;
    cluster.agree(TIMEOUT)?;
    cluster.at_mut(1)?.mount.kill()?;
    let alone = cluster.at(0)?;
    refused(&alone.path("a"), Errno::ROFS, 2)?;
    expect(&alone.path("kept"), b"kept")?;
    fs::write(alone.mount.point().join("outside"), "x")?;
    remount(alone, "zone_timeout=5,zone_errno=EIO")?;
    refused(&alone.path("b"), Errno::IO, 5)?;
    remount(alone, "zone_timeout=1")?;
    refused(&alone.path("c"), Errno::IO, 1)?;
    remount(alone, "consistency=strict")?;
    ensure!(
        errno(fs::read(alone.path("kept")).map(drop)) == Some(Errno::IO.raw_os_error()),
        "a strict read succeeded without a quorum"
    );
    remount(alone, "consistency=close-to-open")?;
    expect(&alone.path("kept"), b"kept")?;
    cluster.at_mut(1)?.mount.start()?;
    let (alone, back) = (cluster.at(0)?, cluster.at(1)?);
    wait_until("writes succeed again", TIMEOUT, || Ok(fs::write(alone.path("with both"), "x").is_ok()))?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(back.path("with both").exists()))?;
    cluster.agree(TIMEOUT)?;
    // A zone that cannot be left is still unmounted, and kept in the trash.
    cluster.at_mut(1)?.mount.kill()?;
    let alone = cluster.at(0)?;
    let output = alone.mount.program().args(["zone", "unmount"]).arg(&alone.zone).run()?;
    ensure!(output.code != 0 && output.err.contains("in the trash"), "{output:?}");
    ensure!(alone.has_in_trash("zone")?, "the zone is not in the trash");
    cluster.at_mut(1)?.mount.start()?;
    cluster.finish()
}

/// `join` warns of a zone of two. In an outage, the option that `status` names makes every kind of change fail at once
/// and for good, and the first change after the other member's return succeeds.
pub fn fails_at_once(lab: &Lab) -> Check {
    let mut cluster = Cluster::new(lab, 1)?;
    let second = Node::new(lab, "second")?;
    let joined = second.join(&cluster.at(0)?.invite()?).run()?;
    for advice in ["both must be up", "zone invite zone --witness", "zone mode zone eventual"] {
        ensure!(joined.err.contains(advice), "{joined:?}");
    }
    cluster.nodes.push(second);
    cluster.at_mut(1)?.stop()?;
    let alone = cluster.at(0)?;
    cluster.await_status_text(0, "remount,zone_outage=fail")?;
    remount(alone, "zone_outage=fail")?;
    cluster.await_status_text(0, "changes fail at once")?;
    expect(&alone.path("before"), b"from before")?;
    for change in [
        "mkdir new",
        "echo x >new",
        "echo x >before",
        "echo x >>before",
        "echo x | dd of=before conv=notrunc",
        "chmod 600 before",
        "mv before new",
        "rm before",
        "flock before true",
    ] {
        let began = Instant::now();
        let ended = Tool::shell(change).within(&alone.zone).run()?;
        ensure!(ended.code != 0 && began.elapsed() < PROMPT, "{change} took {:?}: {ended:?}", began.elapsed());
    }
    cluster.at_mut(1)?.start_again()?;
    fs::write(cluster.at(0)?.path("after"), "x")?;
    expect(&cluster.at(1)?.path("before"), b"from before")?;
    ensure!(!cluster.at(1)?.path("new").exists(), "a refused change has taken effect");
    cluster.finish()
}
