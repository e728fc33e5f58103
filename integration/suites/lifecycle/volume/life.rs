//! A volume's store, the machine that has the volume, and the work and checks between the events.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::proxy::Proxy;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};

use crate::clouds::emulator::{Cloud, Emulator};
use crate::lifecycle::backups::{Backups, Scope, State};
use crate::lifecycle::oracle::Oracle;
use crate::lifecycle::work::{Work, area};

pub const PREFIX: &str = "volume";
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// The file operations in a round of random work.
const OPERATIONS: usize = 5;

/// A data directory with its daemon. Each has an oracle of its own, since two of them differ after a takeover.
pub struct Machine {
    pub mount: Mount,
    pub oracle: Oracle,
    _scratch: Scratch,
}

/// MinIO, and the link through which all machines reach it.
pub struct Store {
    lab: Lab,
    keep_s: Option<u64>,
    pub proxy: Proxy,
    pub server: Emulator,
    pub scratch: Scratch,
}

pub struct Life {
    pub random: Random,
    pub machine: Machine,
    pub backups: Backups,
    pub store: Store,
}

impl Machine {
    /// Runs a command for the volume, which must succeed.
    pub fn run(&self, words: &[&str]) -> Check {
        self.command(words).ok().map(drop).during(words.join(" "))
    }

    pub fn command(&self, words: &[&str]) -> Tool {
        self.mount.program().args(words).arg("--mount").arg(self.mount.point())
    }

    pub fn evict(&self) -> Check {
        self.mount.program().arg("evict").arg(self.mount.point()).ok().map(drop)
    }

    /// Compares all files with the oracle. Reading `lost` may fail.
    pub fn compare(&self, lost: Option<&Path>) -> Check {
        self.oracle.compare(self.mount.point(), |difference| {
            if difference.found.is_ok() || Some(difference.path.as_path()) != lost {
                fail!("{difference}");
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    pub fn await_condition(&self, kind: &str) -> Check {
        wait_until(&format!("status reports {kind}"), TIMEOUT, || Ok(status::condition(&self.mount, kind)?.is_some()))
    }

    pub fn await_health(&self) -> Check {
        let mut problems = Vec::new();
        wait_until("the volume is healthy", TIMEOUT, || {
            problems = status::problems(&self.mount)?;
            Ok(problems.is_empty())
        })
        .during(format!("{problems:?}"))
    }
}

impl Store {
    fn endpoint(&self) -> String {
        format!("http://{}", self.proxy.address())
    }

    /// Prepares a machine with an empty disk.
    fn new_machine(&self) -> Check<Machine> {
        let scratch = Scratch::new(&self.lab.scratch, "machine")?;
        let mount = self.server.with_credentials(self.lab.mount_on(&scratch.path().join("data"), &scratch)?);
        let mut mount = mount.with_variable("NEXUS_TINY_SIZES", "1");
        mount.add_arguments(&["--store", &self.server.url(PREFIX), "--endpoint", &self.endpoint()]);
        mount.add_arguments(&["--store-backup", "1s", "--memory", "32M"]);
        if let Some(keep_s) = self.keep_s {
            mount.add_arguments(&["--keep-backups", &format!("{keep_s}s")]);
        }
        Ok(Machine { mount, oracle: Oracle::new(&self.lab.scratch)?, _scratch: scratch })
    }
}

impl Life {
    pub fn start(lab: &Lab, random: Random, keep_s: Option<u64>) -> Check<Life> {
        let scratch = Scratch::new(&lab.scratch, "minio")?;
        let server = Emulator::start(lab, Cloud::Minio, &scratch)?;
        let proxy = Proxy::start(server.endpoint().trim_start_matches("http://"))?;
        let backups = Backups::new(lab, &server, server.url(PREFIX), keep_s.unwrap_or(0))?;
        let store = Store { lab: lab.clone(), keep_s, proxy, server, scratch };
        let mut life = Life { random, machine: store.new_machine()?, backups, store };
        life.backups.record(life.machine.oracle.root())?;
        life.machine.mount.start()?;
        life.apply(&Work::SmallFiles { directory: area(0), count: 10, seed: 0 })?;
        life.flush()?;
        Ok(life)
    }

    /// Applies file work to the volume and to the oracle, and records each state on the way.
    pub fn apply(&mut self, work: &Work) -> Check {
        let oracle = self.machine.oracle.root();
        for change in work.in_single_changes(oracle)? {
            change.apply(self.machine.mount.point()).during(format!("{change:?}"))?;
            change.apply(oracle).during("in the oracle")?;
            self.backups.record(oracle)?;
        }
        Ok(())
    }

    /// A round of random work. None of it waits for the store.
    pub fn work(&mut self) -> Check {
        for _ in 0..OPERATIONS {
            let work = Work::draw(&mut self.random, self.machine.oracle.root(), &area(0))?;
            self.apply(&work)?;
        }
        Ok(())
    }

    pub fn flush(&self) -> Check {
        self.machine.run(&["flush"])
    }

    /// Goes on with a new machine, which restores a backup that must be `expected`. Returns the previous machine.
    pub fn restore(&mut self, number: Option<u64>, expected: &State) -> Check<Machine> {
        let previous = std::mem::replace(&mut self.machine, self.store.new_machine()?);
        let Machine { mount, oracle, .. } = &mut self.machine;
        let restore =
            mount.program().args(["restore", &self.store.server.url(PREFIX), "--endpoint", &self.store.endpoint()]);
        restore.args(number.map(|number| format!("--at={number}"))).arg("--data").arg(mount.data()).ok()?;
        mount.start()?;
        let differences = State::read(mount.point())?.differences(expected);
        ensure!(differences.is_empty(), "after the restore, {differences:?}");
        Tool::new("cp").args(["-RPT", "--preserve=mode,links"]).arg(mount.point()).arg(oracle.root()).ok()?;
        // The very first backups are older than the area.
        if !oracle.root().join(area(0)).exists() {
            self.apply(&Work::SmallFiles { directory: area(0), count: 0, seed: 0 })?;
        }
        Ok(previous)
    }

    /// Checks the volume, as its store has it, and the new backups.
    pub fn check(&mut self) -> Check {
        self.flush()?;
        self.machine.evict()?;
        self.machine.compare(None)?;
        self.machine.await_health()?;
        self.backups.check_newest(self.machine.oracle.root())?;
        self.backups.check(Scope::New)
    }
}
