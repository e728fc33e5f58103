//! The mount option `hard`: calls wait through an outage, until the store is back or somebody ends the wait.

use std::thread;
use std::time::Duration;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;
use rustix::process::Signal;

use super::fixture::{drop_pages, expect, write};
use super::site::{Owner, Site, tiny};

/// Longer than a soft mount lets a write wait, and than a caught signal takes to end a call there.
const OUTAGE: Duration = Duration::from_secs(6);
/// Gets a signal that it catches during fsync. `os.fsync` would hide EINTR.
const SIGNALLED_SYNC: &str = "
import ctypes, os, signal, threading
signal.signal(signal.SIGINT, lambda *_: None)
file = os.open('synced', os.O_CREAT | os.O_WRONLY)
os.write(file, b'text')
threading.Timer(0.5, signal.pthread_kill, [threading.get_ident(), signal.SIGINT]).start()
assert ctypes.CDLL(None).fsync(file) == 0
";

pub fn waits(lab: &Lab, owner: Owner) -> Check {
    let mut site = Site::start(lab, owner, |mount| tiny(mount).with_options("hard,backlog=1M"))?;
    let node = &site.node;
    let cold = node.path("cold");
    let bytes = write(&cold, 1, 600_000)?;
    let evict = || node.ok("flush --mount .").and_then(|_| node.ok("evict zone")).and_then(|_| drop_pages(&cold));
    let remount = |options: &str| node.program().arg("mount").arg(node.mount.point()).args(["-o", options]).ok();
    let is_read_blocked =
        || -> Check<bool> { Ok(Tool::new("timeout").args(["2", "cat"]).arg(&cold).timeout_s(30).run()?.code == 124) };

    evict()?;
    thread::scope(|scope| {
        let calls = site.without_bucket(|| {
            let sync = scope.spawn(|| Tool::python(SIGNALLED_SYNC).within(&node.zone).ok().map(drop).during("fsync"));
            ensure!(is_read_blocked()?, "a read does not wait until it is killed");
            let read = scope.spawn(|| expect(&cold, &bytes));
            let large = scope.spawn(|| write(&node.path("large"), 2, 3 << 20).map(drop).during("write"));
            thread::sleep(OUTAGE);
            ensure!(owner == Owner::Zone || !sync.is_finished(), "fsync has not waited: {:?}", sync.join());
            Ok([sync, read, large])
        })?;
        for call in calls {
            let Ok(result) = call.join() else { fail!("a thread has panicked") };
            result?;
        }
        Ok(())
    })?;

    evict()?;
    site.without_bucket(|| {
        ensure!(is_read_blocked()?, "a read does not wait");
        remount("remount,soft")?;
        ensure!(Tool::new("cat").arg(&cold).timeout_s(60).run()?.code == 1, "a read does not fail after the remount");
        remount("remount,hard")?;
        ensure!(is_read_blocked()?, "the remount has no effect");
        Ok(())
    })?;

    evict()?;
    site.server.stop()?;
    ensure!(is_read_blocked()?, "a read does not wait");
    node.signal(Signal::TERM)?;
    site.node.mount.ended().during("shutting down during an outage")
}
