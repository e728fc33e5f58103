//! Open zones, which members of the parent zone join by path, without an invitation.

use std::fs;
use std::path::Path;

use crate::zones::{Cluster, Node, TIMEOUT, errno, expect};
use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};

fn join(node: &Node, path: &Path) -> Tool {
    node.mount.program().arg("join").arg(path)
}

fn refused(tool: Tool, words: &str) -> Check {
    let done = tool.run()?;
    ensure!(done.code != 0 && done.err.contains(words), "not refused with {words:?}: {done:?}");
    Ok(())
}

/// Joining by path needs an open zone and a member of both zones. It works through several levels.
pub fn by_path(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 3)?;
    let [a, b, c] = cluster.nodes.as_slice() else { fail!("three nodes") };
    for place in ["inner", "plain"] {
        fs::create_dir(a.path(place))?;
    }
    fs::write(a.path("inner").join("file"), "of a")?;
    a.mount.share(a.path("inner")).ok()?;
    // A non-member gets advice on joining.
    let inner = b.path("inner");
    let remote = Some(rustix::io::Errno::REMOTE.raw_os_error());
    let listed = || errno(fs::read_dir(&inner).and_then(|mut entries| entries.next().transpose()).map(drop));
    wait_until("non-members get EREMOTE", TIMEOUT, || Ok(listed() == remote))?;
    let output = b.mount.program().arg("status").arg(b.mount.point()).run()?.out;
    let advice = format!("`nexus-fuse join {}`", inner.display());
    ensure!(output.contains(&advice), "status does not say {advice}: {output}");
    refused(join(b, &inner), "not open")?;
    refused(join(b, &b.path("plain")), "no zone is mounted there")?;
    refused(join(b, &b.path("nothing")), "give an invitation")?;
    ensure!(!b.path("nothing").exists(), "a failed join left a directory behind");
    a.zone(&["open", "inner"]).ok()?;
    ensure!(status::zone(&a.mount, "inner")?.open, "the zone is not reported as open");
    join(b, &inner).ok()?;
    expect(&inner.join("file"), b"of a")?;
    // A third level, open from the start.
    let deep = inner.join("deep");
    fs::create_dir(&deep)?;
    fs::write(deep.join("file"), "of b")?;
    b.mount.share(&deep).arg("--open").ok()?;
    // It cannot be joined without joining its parent.
    ensure!(join(c, &c.path("inner/deep")).run()?.code != 0, "a zone was joined without its parent");
    join(c, &c.path("inner")).ok()?;
    join(c, &c.path("inner/deep")).ok()?;
    expect(&c.path("inner/deep/file"), b"of b")?;
    fs::write(c.path("inner/deep/back"), "of c")?;
    expect(&b.path("inner/deep/back"), b"of c")?;
    // Once it is no longer open, it needs an invitation.
    b.zone(&["open", "deep", "--no"]).ok()?;
    refused(join(a, &a.path("inner/deep")), "not open")?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}

/// A member of the top zone joins a nested one by `nexus://ADDRESS/PATH`, through open zones.
pub fn by_address(lab: &Lab) -> Check {
    let cluster = Cluster::new(lab, 2)?;
    let [a, c] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let stranger = Node::new(lab, "dave")?;
    fs::create_dir_all(a.path("some/inner/deep"))?;
    fs::write(a.path("some/inner/deep/file"), "of a")?;
    a.mount.share(a.path("some/inner")).ok()?;
    a.mount.share(a.path("some/inner/deep")).arg("--open").ok()?;
    let zone = a.status()?;
    let Some(address) = zone.own_member()?.addresses.last() else { fail!("no address: {zone:?}") };
    let elsewhere = |node: &Node| node.mount.point().join("elsewhere");
    let by = |node: &Node, address: &str, path: &str| {
        node.mount.program().arg("join").arg(format!("nexus://{address}/{path}")).arg(elsewhere(node))
    };
    refused(by(c, address, "some/inner/deep"), "not open")?;
    a.zone(&["open", "inner"]).ok()?;
    refused(by(c, address, "some/other"), "no zone is mounted at some/other")?;
    refused(by(c, "127.0.0.1:1", "some/inner/deep"), "with a member at")?;
    refused(by(&stranger, address, "some/inner/deep"), "ask for an invitation")?;
    by(c, address, "some/inner/deep").ok()?;
    expect(&elsewhere(c).join("file"), b"of a")?;
    fs::write(elsewhere(c).join("back"), "of c")?;
    expect(&a.path("some/inner/deep/back"), b"of c")?;
    // The zones along the path are joined and mounted too.
    expect(&c.path("some/inner/deep/file"), b"of a")?;
    let mut stranger = stranger;
    stranger.stop()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
