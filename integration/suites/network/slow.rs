//! A link so slow that one request takes longer than the store's inactivity timeout.

use std::thread;
use std::time::Duration;

use super::fixture::{Fixture, expect, write};
use super::site::{Owner, Site, TIMEOUT, tiny};
use nexus_harness::cluster::Node;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Link;
use nexus_harness::status;
use nexus_harness::tool::wait_until;

/// 1.6 Mbit/s, in bytes per second.
const UPLINK: u64 = 200_000;

/// An 8 MiB object takes 40 seconds. It is uploaded at the first attempt, and a write that exceeds the backlog waits
/// for it.
pub fn slow_link(lab: &Lab) -> Check {
    let fixture = Fixture::with_arguments(lab, &["-o", "backlog=8M"])?;
    fixture.proxy.set(Link::Slow(205_000));
    // These small files fill one object.
    for number in 0..32 {
        std::fs::write(fixture.path(&number.to_string()), vec![number; 250 << 10])?;
    }
    write(&fixture.path("last"), lab.seed, 256 << 10)?;
    fixture.flush()?;
    let (stored, failed) = (fixture.stored_bytes()?, status::store_counter(&fixture.mount, "failed_tries")?);
    ensure!(stored >= 8000 << 10 && failed == 0, "{stored} bytes are stored, after {failed} failed attempts");
    fixture.proxy.set(Link::Up);
    fixture.finish(&[])
}

/// With enough memory, several full objects share the link, and none is finished for minutes.
pub fn full_objects(lab: &Lab, owner: Owner) -> Check {
    let site = Site::start(lab, owner, |mount| mount.with_options("backlog=40M,memory=1G"))?;
    site.proxy.set(Link::SlowUplink(UPLINK));
    std::fs::write(site.node.path("large"), vec![1; 56 << 20]).during(format!("writing to a {owner}"))?;
    site.proxy.set(Link::Up);
    site.node.ok("flush --mount .").map(drop)
}

/// A connection breaks under a blocked write, under an fsync whose upload has outlasted a request's deadline, and under
/// the retry of an upload that timed out because it fitted into the send buffer.
pub fn broken_connection(lab: &Lab) -> Check {
    for (mib, cut_after_s, then_slow_s) in [(20_usize, 20, 35), (7, 36, 0), (3, 45, 0)] {
        // After a fast transfer, the proxy's receive buffer would swallow a whole object.
        let site = Site::start(lab, Owner::Volume, |mount| mount.with_options("backlog=8M"))?;
        site.proxy.set(Link::SlowUplink(UPLINK / 2));
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(Duration::from_secs(cut_after_s));
                site.proxy.cut();
                thread::sleep(Duration::from_secs(then_slow_s));
                site.proxy.set(Link::Up);
            });
            write(&site.node.path(&mib.to_string()), lab.seed, mib << 20).during(format!("writing {mib} MiB"))
        })?;
    }
    Ok(())
}

/// No object is finished for longer than a write waits without progress, which is 20 seconds with tiny sizes.
pub fn members(lab: &Lab) -> Check {
    let site = Site::start(lab, Owner::Zone, |mount| tiny(mount).with_options("backlog=1M"))?;
    let other = site.join(lab, |mount| tiny(mount).with_options("backlog=1M"))?;
    other.ok("zone store zone --revoke")?;
    // Each upload takes several requests, none of which times out.
    site.proxy.delay(Duration::from_secs(15));
    write_on_both(&site, &other, || {
        thread::sleep(Duration::from_secs(24));
        site.proxy.delay(Duration::ZERO);
    })
}

/// The check that `status` asks for gives up after five seconds, long before an upload would.
pub fn short_outage(lab: &Lab) -> Check {
    let site = Site::start(lab, Owner::Zone, |mount| mount.with_options("backlog=1M"))?;
    let other = site.join(lab, |mount| mount.with_options("backlog=1M"))?;
    other.ok("zone store zone --revoke")?;
    site.node.ok("flush --mount .")?;
    site.proxy.set(Link::Stalled);
    let is_reported = || Ok(status::condition(&site.node.mount, "store_unreachable")?.is_some());
    wait_until("the outage is reported", TIMEOUT, is_reported)?;
    write_on_both(&site, &other, || {
        thread::sleep(Duration::from_secs(5));
        site.proxy.set(Link::Up);
    })
}

/// Writes more than their backlogs on the site and on a member without access, while `meanwhile` runs.
fn write_on_both(site: &Site, other: &Node, meanwhile: impl FnOnce()) -> Check {
    thread::scope(|scope| {
        let direct = scope.spawn(|| write(&site.node.path("direct"), 1, 3 << 20));
        let indirect = scope.spawn(|| write(&other.path("indirect"), 2, 3 << 20));
        meanwhile();
        let (Ok(direct), Ok(indirect)) = (direct.join(), indirect.join()) else { fail!("a thread has panicked") };
        expect(&other.path("direct"), &direct.during("with access")?)?;
        expect(&site.node.path("indirect"), &indirect.during("without access")?)
    })
}
