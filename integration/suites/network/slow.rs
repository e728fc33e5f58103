//! A link so slow that one request takes longer than the store's inactivity timeout.

use super::fixture::{Fixture, write};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Link;
use nexus_harness::status;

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
