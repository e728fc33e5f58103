//! A network that corrupts or truncates responses.

use std::fs;
use std::time::Duration;

use super::fixture::{Fixture, drop_pages, expect, write};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Link;
use nexus_harness::tool::wait_until;

/// How long reads may take to work again.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Corrupt data gives EIO and a log message, and is not cached.
pub fn wrong_bytes(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let file = write(&fixture.path("file"), lab.seed, 6 << 20)?;
    fixture.flush()?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    fixture.proxy.set(Link::Corrupting);
    match fs::read(fixture.path("file")) {
        Ok(bytes) => ensure!(false, "the read succeeded despite the corruption (content intact: {})", bytes == file),
        Err(error) => ensure!(error.raw_os_error() == Some(5), "a read failed with {error}, not EIO"),
    }
    let output = fs::read_to_string(fixture.scratch.path().join("daemon.log"))?;
    ensure!(output.contains("blob"), "the log names no blob: {output}");
    fixture.proxy.set(Link::Up);
    wait_until("it can be read again", TIMEOUT, || {
        Ok(drop_pages(&fixture.path("file")).is_ok() && fs::read(fixture.path("file")).is_ok())
    })?;
    expect(&fixture.path("file"), &file)?;
    fixture.finish(&["checksum", "blob"])
}

/// A truncated response is retried, or gives EIO.
pub fn truncated(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let file = write(&fixture.path("file"), lab.seed, 6 << 20)?;
    fixture.flush()?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    fixture.proxy.set(Link::Truncating(200_000));
    match fs::read(fixture.path("file")) {
        Ok(bytes) => ensure!(bytes == file, "wrong bytes were read"),
        Err(error) => ensure!(error.raw_os_error() == Some(5), "a read failed with {error}, not EIO"),
    }
    fixture.proxy.set(Link::Up);
    wait_until("it can be read again", TIMEOUT, || {
        Ok(drop_pages(&fixture.path("file")).is_ok() && fs::read(fixture.path("file")).is_ok())
    })?;
    expect(&fixture.path("file"), &file)?;
    fixture.finish(&[])
}
