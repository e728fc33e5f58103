//! What happens to a volume between rounds of file work.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::mount::signal;
use nexus_harness::proxy::Link;
use nexus_harness::tool::wait_until;
use rustix::process::Signal;

use super::life::{Life, PREFIX, TIMEOUT};
use crate::lifecycle::backups::{Scope, State};
use crate::lifecycle::work::{Data, Work};

/// 1.6 Mbit/s.
const SLOW_UPLINK: Link = Link::SlowUplink(200_000);
/// A file of this size is saved at this interval, which is faster than that link.
const REWRITTEN_BYTES: u64 = 100_000;
const REWRITE_INTERVAL: Duration = Duration::from_millis(200);
/// A file that has objects to itself.
const LOST_BYTES: u64 = 700_000;
/// S3 accepts a clock that is off by up to 15 minutes.
const TOLERATED_CLOCKS: [&str; 2] = ["+14m", "-14m"];
const REFUSED_CLOCKS: [&str; 2] = ["+400d", "-400d"];

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Event {
    /// A file is replaced faster than the link carries it.
    SlowUplink,
    /// The daemon gets SIGTERM with content pending.
    Sigterm,
    /// The daemon is killed during uploads.
    Crash,
    /// An object vanishes from the store, and returns later.
    LostObject,
    /// The volume is mounted with a clock that is ahead, behind, or so wrong that the store refuses requests.
    WrongClock,
    /// A second machine restores the running volume. Both work, and the first takes the store back.
    Takeover,
    /// The machine is lost twice, and each successor restores any listed backup and works on.
    RestoreEarlier,
    Gc,
}

impl Event {
    pub fn happen(self, life: &mut Life) -> Check {
        match self {
            Event::SlowUplink => slow_uplink(life),
            Event::Sigterm => sigterm(life),
            Event::Crash => crash(life),
            Event::LostObject => lost_object(life),
            Event::WrongClock => wrong_clock(life),
            Event::Takeover => takeover(life),
            Event::RestoreEarlier => restore_earlier(life),
            Event::Gc => life.machine.run(&["gc"]),
        }
    }
}

fn rewrite(life: &mut Life) -> Check {
    let data = Data::new(&mut life.random, REWRITTEN_BYTES);
    life.apply(&Work::Save("rewritten".into(), data))
}

fn slow_uplink(life: &mut Life) -> Check {
    life.flush()?;
    life.store.proxy.set(SLOW_UPLINK);
    // The first new backup may have begun earlier.
    for _ in 0..2 {
        let before = life.backups.list()?.pop();
        wait_until("a backup completes while the file keeps changing", TIMEOUT, || {
            for _ in 0..5 {
                rewrite(life)?;
                std::thread::sleep(REWRITE_INTERVAL);
            }
            Ok(life.backups.list()?.pop() != before)
        })?;
    }
    life.backups.check(Scope::New)?;
    life.store.proxy.set(Link::Up);
    Ok(())
}

fn sigterm(life: &mut Life) -> Check {
    life.store.proxy.set(SLOW_UPLINK);
    rewrite(life)?;
    signal(life.machine.mount.pid()?, Signal::TERM)?;
    life.machine.mount.ended()?;
    life.store.proxy.set(Link::Up);
    life.backups.check_newest(life.machine.oracle.root())?;
    life.machine.mount.start()
}

fn crash(life: &mut Life) -> Check {
    life.store.proxy.set(SLOW_UPLINK);
    life.work()?;
    std::thread::sleep(Duration::from_millis(life.random.below(2000)));
    life.machine.mount.kill()?;
    life.store.proxy.set(Link::Up);
    life.machine.mount.start()
}

fn lost_object(life: &mut Life) -> Check {
    let path = PathBuf::from("lost");
    let copy = life.store.scratch.path().join("object").display().to_string();
    let object = write_and_download(life, &path, &copy)?;
    life.machine.evict()?;
    life.machine.mount.stop()?;
    life.store.server.delete(&object)?;
    life.machine.mount.start()?;
    ensure!(fs::read(life.machine.mount.point().join(&path)).is_err(), "the file can be read without {object}");
    life.machine.await_condition("content_missing")?;
    let before = life.backups.list()?.pop();
    life.work()?;
    rewrite(life)?;
    wait_until("backups go on", TIMEOUT, || Ok(life.backups.list()?.pop() != before))?;
    life.machine.compare(Some(&path))?;

    life.store.server.bucket("upload", &[&object, &copy])?;
    life.machine.compare(None).during("after the object has returned")?;
    life.machine.await_health()?;
    life.apply(&Work::Delete(path))
}

/// Writes a file, and copies the largest object that has nothing else to `copy`. Returns that object's name.
fn write_and_download(life: &mut Life, path: &Path, copy: &str) -> Check<String> {
    life.flush()?;
    let before = life.store.server.objects(PREFIX)?;
    let data = Data::new(&mut life.random, LOST_BYTES);
    life.apply(&Work::Write(path.to_owned(), data))?;
    life.flush()?;
    let content = fs::read(life.machine.oracle.root().join(path))?;
    let mut objects = life.store.server.objects(PREFIX)?;
    objects.retain(|object| !before.contains(object));
    objects.sort_by_key(|(_, len)| *len);
    while let Some((name, _)) = objects.pop() {
        life.store.server.bucket("download", &[&name, copy])?;
        if memchr::memmem::find(&content, &fs::read(copy)?).is_some() {
            return Ok(name);
        }
    }
    fail!("no object has only bytes of {}", path.display())
}

fn wrong_clock(life: &mut Life) -> Check {
    for offset in TOLERATED_CLOCKS {
        remount_with_clock(life, Some(offset))?;
        life.work()?;
        life.flush()?;
        life.machine.run(&["gc"])?;
    }
    let offset = life.random.pick(&REFUSED_CLOCKS);
    remount_with_clock(life, Some(offset))?;
    rewrite(life)?;
    let flush = life.machine.command(&["flush"]).run()?;
    ensure!(flush.code == 1 && flush.err.contains("clock"), "with a clock at {offset}: {flush:?}");
    remount_with_clock(life, None)
}

fn remount_with_clock(life: &mut Life, offset: Option<&str>) -> Check {
    let mount = &mut life.machine.mount;
    mount.stop()?;
    if let Some(offset) = offset {
        mount.set_variable("LD_PRELOAD", &crate::store::faketime()?.replace("libfaketime", "libfaketimeMT"));
        mount.set_variable("FAKETIME", offset);
        mount.set_variable("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    } else {
        mount.remove_variable("LD_PRELOAD");
    }
    mount.start()
}

fn takeover(life: &mut Life) -> Check {
    life.flush()?;
    let first = life.restore(None, &State::read(life.machine.oracle.root())?)?;
    // The second machine gives up content that the first still has.
    rewrite(life)?;
    life.work()?;
    life.flush()?;
    life.machine.run(&["gc"])?;

    let mut second = std::mem::replace(&mut life.machine, first);
    life.machine.evict()?;
    life.machine.compare(None).during("on the fenced machine")?;
    rewrite(life)?;
    life.work()?;
    life.machine.await_condition("store_fenced")?;
    life.machine.mount.stop()?;
    life.machine.mount.start().during("mounting the fenced volume")?;
    life.machine.compare(None).during("after mounting the fenced volume")?;
    life.backups.check_newest(second.oracle.root()).during("while the first machine is fenced")?;

    life.machine.run(&["store", "claim", "default"])?;
    life.flush()?;
    life.machine.run(&["gc"])?;
    second.evict()?;
    second.compare(None).during("on the machine that has lost the store")?;
    second.mount.stop()?;
    let theirs = State::read(second.oracle.root())?;
    for backup in life.backups.list()?.iter().rev() {
        if life.backups.read(Some(backup.number)).is_ok_and(|state| state == theirs) {
            return Ok(());
        }
    }
    fail!("the last backup of the machine that has lost the store is gone")
}

fn restore_earlier(life: &mut Life) -> Check {
    for _ in 0..2 {
        life.machine.mount.kill()?;
        life.store.proxy.cut();
        life.backups.check(Scope::New)?;
        let before = life.backups.list()?;
        // The number of backups depends on timing, so the choice must take one draw in any case.
        let Some(chosen) = before.get(life.random.next_u64() as usize % before.len()) else { fail!("no backup") };
        println!("        restoring {chosen:?}");
        let state = life.backups.read(Some(chosen.number))?;
        life.restore(Some(chosen.number), &state)?;
        life.work()?;
        life.flush()?;
        life.machine.run(&["gc"])?;
        let after = life.backups.list()?;
        let gone: Vec<_> = before.iter().filter(|old| old.number > chosen.number && !after.contains(old)).collect();
        ensure!(gone.is_empty(), "the restore has dropped later backups: {gone:?}");
    }
    Ok(())
}
