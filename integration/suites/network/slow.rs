//! A line over which a request takes longer than a store may be silent.

use super::fixture::{Bench, write};
use super::proxy::Weather;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::status;

/// An object of 8 MiB takes 40 seconds. It goes up at the first try, and a write that needs its room waits for that.
pub fn slow_line(lab: &Lab) -> Check {
    let bench = Bench::with_arguments(lab, &["-o", "backlog=8M"])?;
    bench.proxy.set(Weather::Slow(205_000));
    // Small files, which fill one object.
    for number in 0..32 {
        std::fs::write(bench.path(&number.to_string()), vec![number; 250 << 10])?;
    }
    write(&bench.path("last"), lab.seed, 256 << 10)?;
    bench.flush()?;
    let (stored, failed) = (bench.stored_bytes()?, status::store_counter(&bench.mount, "failed_tries")?);
    ensure!(stored >= 8000 << 10 && failed == 0, "{stored} bytes are stored, after {failed} tries that failed");
    bench.proxy.set(Weather::Fair);
    bench.finish(&[])
}
