//! Certificate renewal, in a running zone and by a member that was down.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::zones::{Cluster, Node, TIMEOUT, expect};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// The certificate lifetime in this test.
const VALID: Duration = Duration::from_secs(24);

fn certificate(node: &Node) -> PathBuf {
    node.mount.data().join("zones").join("1").join("node.der")
}

/// Each member renews its certificate before it expires, and new connections use the new one. A member whose
/// certificate expired while it was down rejoins on restart.
pub fn renewed(lab: &Lab) -> Check {
    let seconds = VALID.as_secs().to_string();
    let mut cluster = Cluster::customised(lab, 3, |mount| mount.with_variable("NEXUS_CERTIFICATE_SECONDS", &seconds))?;
    let start_time = Instant::now();
    let first: Vec<Vec<u8>> =
        cluster.nodes.iter().map(|node| Ok(fs::read(certificate(node))?)).collect::<Check<_>>()?;
    for (node, first) in cluster.nodes.iter().zip(&first) {
        wait_until("a certificate is renewed", VALID, || Ok(fs::read(certificate(node))? != *first))?;
        println!("    a certificate for {VALID:?} was renewed after {:?}", start_time.elapsed());
    }
    ensure!(start_time.elapsed() > VALID / 3, "it was renewed too early");
    while start_time.elapsed() < VALID + Duration::from_secs(2) {
        std::thread::sleep(Duration::from_millis(100));
    }
    // After this restart all its connections are new, and the initial certificates have expired.
    cluster.at_mut(1)?.mount.kill()?;
    cluster.at_mut(1)?.mount.start()?;
    let back = cluster.at(1)?;
    wait_until("the zone is mounted again", TIMEOUT, || Ok(back.path("before").exists()))?;
    fs::write(back.path("by the new one"), "renewed")?;
    expect(&cluster.at(0)?.path("by the new one"), b"renewed")?;
    // This member is down while its certificate expires.
    cluster.at_mut(2)?.mount.kill()?;
    let expired = fs::read(certificate(cluster.at(2)?))?;
    std::thread::sleep(VALID + Duration::from_secs(1));
    fs::write(cluster.at(0)?.path("meanwhile"), "made")?;
    cluster.at_mut(2)?.mount.start()?;
    let back = cluster.at(2)?;
    wait_until("it takes part again", TIMEOUT, || Ok(back.path("meanwhile").exists()))?;
    ensure!(fs::read(certificate(back))? != expired, "its certificate is the old one");
    fs::write(back.path("back"), "back")?;
    expect(&cluster.at(0)?.path("back"), b"back")?;
    // Renewal does not grant membership: a removed member stays out.
    let member = cluster.at(2)?.member()?;
    cluster.at_mut(2)?.mount.kill()?;
    cluster.at(0)?.zone(&["remove-member", "zone", &member]).ok()?;
    std::thread::sleep(VALID);
    fs::write(cluster.at(0)?.path("after the removal"), "x")?;
    let mut out = cluster.nodes.remove(2);
    out.mount.start()?;
    std::thread::sleep(Duration::from_secs(3));
    ensure!(!out.path("after the removal").exists(), "a removed member rejoined by renewing its certificate");
    out.stop()?;
    cluster.agree(TIMEOUT)?;
    cluster.finish()
}
