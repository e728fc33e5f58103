//! Store rate limits, measured against the server: they are enforced, can be changed while mounted, and persist.

use std::time::{Duration, Instant};

use super::RemoteVolume;
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// The limit, in bytes per second.
const RATE: u64 = 4 << 20;
/// The number of bytes transferred at that rate.
const BYTES: u64 = 32 << 20;
/// The allowed relative deviation from the rate.
const WITHIN: f64 = 0.1;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![Case::new("rate limits are enforced, changed while mounted, and persisted", rates).long().alone()]
}

fn set(lab: &Lab, far: &RemoteVolume, arguments: &[&str]) -> Check<String> {
    let tool = Tool::new(&lab.binary).args(["store", "set", "default", "--mount"]).arg(far.mount.point());
    tool.args(arguments).ok()
}

/// Fails unless `bytes` in `took` is close to the limit.
fn hold(what: &str, bytes: u64, took: Duration) -> Check {
    let rate = bytes as f64 / took.as_secs_f64();
    println!("        {what}: {:.2} MiB/s of {:.2}", rate / f64::from(1 << 20), RATE as f64 / f64::from(1 << 20));
    let off = rate / RATE as f64 - 1.0;
    let is_near = off.abs() <= WITHIN;
    ensure!(is_near, "{what} went at {rate:.0} bytes a second, {:.1} % from the limit", off * 100.0);
    Ok(())
}

fn rates(lab: &Lab) -> Check {
    let flags = ["--store-upload-limit", "4M", "--store-max-requests", "3"];
    let mut far = RemoteVolume::with(lab, "store", &flags)?;
    let output = Tool::new(&lab.binary).args(["store", "ls", "--mount"]).arg(far.mount.point()).ok()?;
    ensure!(output.contains("3 requests, 4 MiB/s up"), "store ls printed {output:?}");
    let start_time = Instant::now();
    let content = far.file("file", BYTES as usize)?;
    far.flush(lab)?;
    hold("upload", BYTES, start_time.elapsed())?;
    // The limits persist without the flags, and can be changed while mounted.
    far.mount.remove_arguments(&flags);
    far.remount_empty()?;
    ensure!(far.counter("upload_limit")? == RATE, "the limit was not persisted");
    let output = set(lab, &far, &["--download-limit", "4M/s", "--upload-limit", "none"])?;
    ensure!(output.contains("3 requests, 4 MiB/s down"), "store set printed {output:?}");
    let before = far.counter("bytes_down")?;
    let start_time = Instant::now();
    far.expect("file", &content)?;
    let took = start_time.elapsed();
    let fetched = far.counter("bytes_down")? - before;
    ensure!(fetched >= BYTES, "only {fetched} bytes were fetched");
    hold("download", fetched, took)?;
    let start_time = Instant::now();
    far.file("other", BYTES as usize + 1)?;
    far.flush(lab)?;
    ensure!(start_time.elapsed() < Duration::from_secs(4), "the upload is still limited: {:?}", start_time.elapsed());
    let nothing = Tool::new(&lab.binary).args(["store", "set", "default", "--mount"]).arg(far.mount.point()).run()?;
    ensure!(nothing.code == 1 && nothing.err.contains("nothing to change"), "{:?}", nothing.err);
    far.finish()
}
