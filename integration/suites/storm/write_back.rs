//! Kills a daemon while one of its notifications waits for a page that an unanswered request has locked.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::mount::UnmountFlags;

use super::{OldDaemon, Storm, TIMEOUT, Teardown};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

/// The daemon tries for 250 ms to drop the page of each refused write, which Linux keeps locked if it was not cached.
const REFUSED_WRITES: &str = "
import errno, os, sys
file = os.open(sys.argv[1], os.O_WRONLY)
while True:
    try:
        os.pwrite(file, b'x', 1)
    except OSError as error:
        if error.errno != errno.EROFS:
            break
        print(flush=True)
";

/// The daemon must exit and the writer must get an error, although no path leads to the mount any more.
pub fn killed(lab: &Lab) -> Check {
    let mut storm = Storm::new(lab)?;
    storm.mount.start()?;
    let point = storm.mount.point().to_owned();
    fs::write(point.join("file"), "content")?;
    storm.mount.program().args(["snapshot", "create"]).arg(&point).arg("first").ok()?;
    let device = fs::metadata(&point)?.dev();
    let daemon = OldDaemon { process: storm.mount.take_daemon()?, connection: storm.connections.of(device) };

    let mut python = Command::new("python3");
    python.args(["-c", REFUSED_WRITES]).arg(point.join(".snapshots/first/file"));
    let mut writer = python.stdout(Stdio::piped()).spawn()?;
    let mut refusals = writer.stdout.take().map(|output| BufReader::new(output).lines());
    ensure!(refusals.as_mut().and_then(Iterator::next).is_some(), "the write was not refused");
    rustix::mount::unmount(&point, UnmountFlags::DETACH)?;
    // Well into the next write.
    std::thread::sleep(Duration::from_millis(100));
    nexus_harness::mount::signal(daemon.process.id(), rustix::process::Signal::KILL)?;

    let connection = daemon.connection.clone();
    let exited = daemon.wait_for_exit(Teardown::Kill);
    let released = wait_until("the writer gets an error", TIMEOUT, || Ok(writer.try_wait()?.is_some()));
    if released.is_err() {
        connection.abort()?;
    }
    writer.wait()?;
    exited.and(released)?;
    storm.mount.fsck()
}
