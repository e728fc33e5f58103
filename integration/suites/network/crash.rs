//! SIGKILL during uploads and during GC.

use std::fs;
use std::time::Duration;

use super::fixture::{Fixture, expect, write};
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Link;
use nexus_harness::random::Random;

/// The bandwidth of a connection in bytes per second, low enough that a kill hits an upload.
const SLOW: u64 = 8 << 20;
/// How many times the daemon is killed.
const KILLS: u64 = 6;

/// After a kill at any point of an upload, the volume is undamaged and has everything that was synced.
pub fn killed_during_uploads(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let mut random = Random::new(lab.seed);
    let mut files = Vec::new();
    for round in 0..KILLS {
        let name = format!("file{round}");
        let bytes = write(&fixture.path(&name), lab.seed + round, 20 << 20)?;
        files.push((name, bytes));
        fixture.proxy.set(Link::Slow(SLOW));
        let mut flush = std::process::Command::new("timeout");
        flush.arg("60").arg(&lab.binary).arg("flush").arg(fixture.mount.point());
        flush.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        let mut flush = flush.spawn()?;
        let pause = Duration::from_millis(50 + random.below(2_500));
        std::thread::sleep(pause);
        fixture.mount.kill()?;
        flush.wait()?;
        fixture.proxy.set(Link::Up);
        fixture.mount.fsck().during(format!("killed {pause:?} after the upload began"))?;
        fixture.mount.start()?;
        for (name, bytes) in &files {
            expect(&fixture.path(name), bytes)?;
        }
    }
    fixture.flush()?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    for (name, bytes) in &files {
        expect(&fixture.path(name), bytes)?;
    }
    let up = fixture.stored_bytes()?;
    let live: u64 = files.iter().map(|(_, bytes)| bytes.len() as u64).sum();
    ensure!(up < live * 3 / 2 + (8 << 20), "{up} bytes are in the bucket for {live} live bytes");
    fixture.finish(&[])
}

/// A kill during GC loses no live content and leaks no garbage.
pub fn killed_during_gc(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let mut random = Random::new(lab.seed ^ 1);
    let mut kept = Vec::new();
    for number in 0..60u64 {
        let name = format!("file{number}");
        let bytes = write(&fixture.path(&name), lab.seed + number, 1 << 20)?;
        if number % 4 == 0 {
            kept.push((name, bytes));
        }
    }
    fixture.flush()?;
    for number in (0..60).filter(|number| number % 4 != 0) {
        fs::remove_file(fixture.path(&format!("file{number}")))?;
    }
    fixture.proxy.set(Link::Slow(SLOW));
    for _ in 0..KILLS / 2 {
        let mut gc = std::process::Command::new("timeout");
        gc.arg("60").arg(&lab.binary).arg("gc").arg(fixture.mount.point());
        let mut gc = gc.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null()).spawn()?;
        std::thread::sleep(Duration::from_millis(20 + random.below(700)));
        fixture.mount.kill()?;
        gc.wait()?;
        fixture.mount.fsck()?;
        fixture.mount.start()?;
    }
    fixture.proxy.set(Link::Up);
    let gc = |fixture: &Fixture| {
        let done = fixture.mount.program().arg("gc").arg(fixture.mount.point()).ok();
        done.map(drop).during(format!("the final gc; the daemon logged {}", fixture.mount.log_tail()))
    };
    gc(&fixture)?;
    fixture.flush()?;
    gc(&fixture)?;
    fixture.stop_and_clear_cache()?;
    fixture.mount.start()?;
    for (name, bytes) in &kept {
        expect(&fixture.path(name), bytes)?;
    }
    let up = fixture.stored_bytes()?;
    ensure!(up < 30 << 20, "{up} bytes are in the bucket for 15 MiB of live content");
    fixture.finish(&[])
}
