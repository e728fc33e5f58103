//! Background upload: content is uploaded soon after its file is closed, and small files are batched.

use std::fs;
use std::time::{Duration, Instant};

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// How long an idle file may take to reach the bucket on a busy machine. It normally takes a second.
const SOON: Duration = Duration::from_secs(6);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![Case::new("closed files are uploaded promptly and in batches", closed)]
}

fn closed(lab: &Lab) -> Check {
    const FILES: usize = 10_000;
    let mut far = RemoteVolume::new(lab, "store")?;
    let all_sent = |far: &RemoteVolume| Ok(far.counter("waiting_bytes")? == 0);
    let one = far.file("one", 100_000)?;
    let closed = Instant::now();
    wait_until("a file is in the bucket", TIMEOUT, || all_sent(&far))?;
    let took = closed.elapsed();
    ensure!(took < SOON, "it took {took:?}");
    ensure!(far.server.blobs("volume")?.len() == 1, "the bucket does not hold exactly one blob");
    let point = far.mount.point().to_owned();
    let content = |i: usize| (i as u64).to_le_bytes().repeat(512);
    for i in 0..FILES {
        fs::write(point.join(i.to_string()), content(i))?;
    }
    wait_until("small files are in the bucket", TIMEOUT, || all_sent(&far))?;
    let puts = far.counter("puts")?;
    println!("  {FILES} files of 4 KiB that were closed: {puts} puts");
    ensure!(puts <= 20, "{puts} puts for {FILES} files");
    far.remount_empty()?;
    far.expect("one", &one)?;
    for i in (0..FILES).step_by(97) {
        far.expect(&i.to_string(), &content(i))?;
    }
    far.finish()
}
