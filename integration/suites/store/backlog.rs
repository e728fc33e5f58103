//! The limit on content that is pending upload, and the backpressure on writers beyond it.

use std::fs;
use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{RemoteVolume, TIMEOUT};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::signal;
use nexus_harness::tool::{Tool, wait_until};

/// The backlog limit.
const BACKLOG: u64 = 24 << 20;
/// How long a signal may take to interrupt a blocked write on a busy machine.
const SOON: Duration = Duration::from_secs(10);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![Case::new("a write beyond the backlog fails or blocks, as configured", bounded).long()]
}

fn dd(far: &RemoteVolume, name: &str) -> Check<Child> {
    let mut command = Command::new("head");
    let command = command.args(["-c", "64M", "/dev/zero"]).current_dir(far.mount.point());
    Ok(command.stdout(fs::File::create(far.mount.point().join(name))?).stderr(Stdio::null()).spawn()?)
}

fn bounded(lab: &Lab) -> Check {
    let far = RemoteVolume::with(lab, "store", &["--store-fsync", "local", "-o", "backlog=24M"])?;
    let point = far.mount.point().to_owned();
    // With a responsive store, a write of any size succeeds.
    let large = far.file("large", 150 << 20).during("writing more than the backlog")?;
    let waiting = far.counter("waiting_bytes")?;
    ensure!(waiting <= BACKLOG, "{waiting} bytes wait");
    far.flush(lab)?;
    far.server.signal(Signal::STOP)?;
    let mut file = fs::File::create(point.join("refused"))?;
    let block = vec![7; 1 << 20];
    let mut written = Vec::new();
    let start_time = Instant::now();
    let error = loop {
        match file.write_all(&block) {
            Ok(()) => written.extend_from_slice(&block),
            Err(error) => break error,
        }
        ensure!(written.len() as u64 <= BACKLOG, "{} bytes were accepted", written.len());
    };
    println!("        a silent store: refused after {} bytes and {:?}", written.len(), start_time.elapsed());
    ensure!(error.raw_os_error() == Some(rustix::io::Errno::NOSPC.raw_os_error()), "writing gave {error}");
    drop(file);
    ensure!(written.len() as u64 > BACKLOG / 2, "only {} bytes were accepted", written.len());
    // Other operations still work.
    let start_time = Instant::now();
    far.expect("refused", &written)?;
    far.expect("large", &large)?;
    fs::rename(point.join("large"), point.join("renamed"))?;
    fs::write(point.join("empty"), "")?;
    ensure!(start_time.elapsed() < SOON, "reading and renaming took {:?}", start_time.elapsed());
    let remount = |options: &str| {
        Tool::new(&lab.binary).args(["mount", "-o", &format!("remount,{options}")]).arg(&point).ok().map(drop)
    };
    remount("full=wait")?;
    let mut waits = dd(&far, "killed")?;
    let seen = |name: &str| -> Check<u64> { Ok(fs::metadata(point.join(name))?.len()) };
    for _ in 0..20 {
        std::thread::sleep(Duration::from_millis(100));
        if let Some(ended) = waits.try_wait()? {
            fail!("the write that should wait ended with {ended}");
        }
    }
    ensure!(seen("killed")? < BACKLOG, "{} bytes were accepted", seen("killed")?);
    signal(waits.id(), Signal::INT)?;
    let start_time = Instant::now();
    wait_until("Ctrl-C interrupts the blocked write", SOON, || Ok(waits.try_wait()?.is_some()))?;
    println!("        a write that waited ended {:?} after Ctrl-C", start_time.elapsed());
    let mut waits = dd(&far, "waited")?;
    far.server.signal(Signal::CONT)?;
    wait_until("the blocked write completes", TIMEOUT, || Ok(waits.try_wait()?.is_some()))?;
    ensure!(seen("waited")? == 64 << 20, "{} bytes were accepted", seen("waited")?);
    far.flush(lab)?;
    far.expect("refused", &written)?;
    far.expect("renamed", &large)?;
    far.finish()
}
