//! A store that is unreachable at mount or unmount.

use std::fs;
use std::time::Duration;

use super::fixture::{Bench, drop_pages, expect, write};
use super::proxy::Weather;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// The log message for a read that could not reach the store.
const AWAY: &str = "does not answer";
/// How long a read of uncached content may take to fail, or to work again.
const PATIENCE: Duration = Duration::from_secs(120);

/// An unreachable store does not prevent mounting, and is used again once it is back.
pub fn away_at_mount(lab: &Lab) -> Check {
    let mut bench = Bench::new(lab)?;
    let far = write(&bench.path("far"), lab.seed, 3 << 20)?;
    bench.flush()?;
    bench.stop_and_forget()?;
    bench.proxy.set(Weather::Away);
    bench.mount.start()?;
    ensure!(fs::metadata(bench.path("far"))?.len() == far.len() as u64, "a size is wrong");
    let new = write(&bench.path("new"), lab.seed + 1, 1 << 20)?;
    match fs::read(bench.path("far")) {
        Ok(_) => ensure!(false, "uncached content was read without the store"),
        Err(error) => ensure!(error.raw_os_error() == Some(5), "a read ended with {error}, not EIO"),
    }
    bench.proxy.set(Weather::Fair);
    wait_until("the store is reachable", PATIENCE, || {
        Ok(drop_pages(&bench.path("far")).is_ok() && fs::read(bench.path("far")).is_ok())
    })?;
    expect(&bench.path("far"), &far)?;
    expect(&bench.path("new"), &new)?;
    bench.flush()?;
    bench.finish(&[AWAY])
}

/// `umount` reports content that is not yet uploaded. It is uploaded after the next mount.
pub fn unmounted_away(lab: &Lab) -> Check {
    let mut bench = Bench::new(lab)?;
    bench.proxy.set(Weather::Away);
    let bytes = write(&bench.path("file"), lab.seed, 5 << 20)?;
    let ended = bench.mount.program().arg("umount").arg(bench.mount.point()).run()?;
    ended.check()?;
    ensure!(ended.err.contains("only on this disk"), "umount does not report the pending content: {:?}", ended.err);
    let mut daemon = bench.mount.let_go()?;
    ensure!(daemon.wait()?.success(), "the daemon exited with an error");
    bench.proxy.set(Weather::Fair);
    bench.mount.start()?;
    bench.flush()?;
    bench.stop_and_forget()?;
    bench.mount.start()?;
    expect(&bench.path("file"), &bytes)?;
    bench.finish(&[])
}
