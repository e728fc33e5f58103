//! A store that is unreachable at mount or unmount.

use std::fs;
use std::time::Duration;

use super::fixture::{Fixture, drop_pages, expect, write};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Link;
use nexus_harness::tool::wait_until;

/// The log message for a read that could not reach the store.
const UNREACHABLE_MESSAGE: &str = "is not responding";
/// How long a read of uncached content may take to fail, or to work again.
const TIMEOUT: Duration = Duration::from_secs(120);

/// An unreachable store does not prevent mounting, and is used again once it is back.
pub fn at_mount(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let far = write(&fixture.path("far"), lab.seed, 3 << 20)?;
    fixture.flush()?;
    fixture.stop_and_clear_cache()?;
    fixture.proxy.set(Link::Down);
    fixture.mount.start()?;
    ensure!(fs::metadata(fixture.path("far"))?.len() == far.len() as u64, "a size is wrong");
    let new = write(&fixture.path("new"), lab.seed + 1, 1 << 20)?;
    match fs::read(fixture.path("far")) {
        Ok(_) => ensure!(false, "uncached content was read without the store"),
        Err(error) => ensure!(error.raw_os_error() == Some(5), "a read failed with {error}, not EIO"),
    }
    fixture.proxy.set(Link::Up);
    wait_until("the store is reachable", TIMEOUT, || {
        Ok(drop_pages(&fixture.path("far")).is_ok() && fs::read(fixture.path("far")).is_ok())
    })?;
    expect(&fixture.path("far"), &far)?;
    expect(&fixture.path("new"), &new)?;
    fixture.flush()?;
    fixture.finish(&[UNREACHABLE_MESSAGE])
}

/// `umount` reports content that is not yet uploaded. It is uploaded after the next mount.
pub fn at_unmount(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    fixture.proxy.set(Link::Down);
    let bytes = write(&fixture.path("file"), lab.seed, 5 << 20)?;
    let ended = fixture.mount.program().arg("umount").arg(fixture.mount.point()).run()?;
    ended.check()?;
    ensure!(ended.err.contains("pending upload"), "umount does not report the pending content: {:?}", ended.err);
    let mut daemon = fixture.mount.take_daemon()?;
    ensure!(daemon.wait()?.success(), "the daemon exited with an error");
    fixture.proxy.set(Link::Up);
    fixture.mount.start()?;
    fixture.flush()?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    expect(&fixture.path("file"), &bytes)?;
    fixture.finish(&[])
}
