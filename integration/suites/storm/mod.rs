//! Stress test of mount teardown under load.
//!
//! Many processes work on a mount while it is unmounted, its connection is aborted, its daemon is killed or suspended,
//! they themselves are suspended or killed, Linux's caches are dropped, and the volume is remounted at once. Nothing
//! may hang or leak, fsck must pass, and every acknowledged change must survive.

mod client;
mod clients;
mod journal;
mod linux;
mod write_back;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use rustix::mount::UnmountFlags;
use rustix::process::Signal;

use client::{ClientArgs, Workload};
use clients::{Clients, Journals};
use linux::{Connection, Connections, Dmesg};
use nexus_harness::case::{Case, Invariant, Tally};
use nexus_harness::failure::{Check, During, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, is_mount_point, signal};
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{needs_feature, wait_until};

/// The default duration in seconds, and that of a soak test.
const CI_SECONDS: u64 = 75;
const SOAK_SECONDS: u64 = 1800;
/// How long a process may take to exit.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The daemon's memory limit, in MiB.
const MEMORY_MIB: u64 = 128;
/// The number of clients in a crowded round, and the upper bound in other rounds.
const VERY_MANY: u64 = 200;
const MANY: u64 = 24;
/// The number of the crowded round within each hundred rounds.
const ROUND_OF_MANY: u64 = 2;

pub use client::main as client;

/// How a round's mount is torn down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Teardown {
    /// A lazy unmount. The clients keep working.
    Detach,
    /// A forced unmount, which also aborts the connection.
    Force,
    /// An abort through fusectl.
    Abort,
    /// The daemon is killed.
    Kill,
    /// The daemon receives SIGTERM.
    Terminate,
    /// The daemon is suspended first.
    Suspended(WhileSuspended),
}

/// How the mount of a suspended daemon is torn down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WhileSuspended {
    Detach,
    Abort,
    Kill,
}

const TEARDOWNS: [Teardown; 11] = [
    Teardown::Detach,
    Teardown::Force,
    Teardown::Abort,
    Teardown::Abort,
    Teardown::Kill,
    Teardown::Kill,
    Teardown::Terminate,
    Teardown::Suspended(WhileSuspended::Detach),
    Teardown::Suspended(WhileSuspended::Abort),
    Teardown::Suspended(WhileSuspended::Abort),
    Teardown::Suspended(WhileSuspended::Kill),
];

impl Teardown {
    /// Whether the clients' calls fail afterwards.
    fn loses_the_mount(self) -> bool {
        !matches!(self, Teardown::Detach | Teardown::Suspended(WhileSuspended::Detach))
    }

    /// Whether the daemon is killed, as opposed to exiting by itself.
    fn kills(self) -> bool {
        matches!(self, Teardown::Kill | Teardown::Suspended(WhileSuspended::Kill))
    }
}

/// The cases of this suite. All rounds are one case, because they share a volume.
pub fn cases() -> Vec<Case> {
    let needs_fusectl = |_: &Lab| needs_feature("fusectl", "unshare --mount mount -t fusectl fusectl /sys/fs/fuse");
    let cases = [
        Case::new("teardown under load", |lab| run(lab, &[]).check()).proves(Invariant(7)),
        Case::new("a daemon that is killed during a write-back exits", write_back::killed),
    ];
    cases.map(|case| case.alone().requires(needs_fusectl)).into()
}

/// Runs rounds until the time is up, and counts each. A non-empty `filter` lists the rounds to run.
pub fn run(lab: &Lab, filter: &[String]) -> Tally {
    let mut tally = Tally::default();
    let messages = Dmesg::from_now();
    let end = Instant::now() + Duration::from_secs(lab.seconds.unwrap_or(lab.scale(CI_SECONDS, SOAK_SECONDS)));
    let wanted: Vec<u64> = filter.iter().filter_map(|word| word.parse().ok()).collect();
    let mut storm = match Storm::new(lab) {
        Ok(storm) => storm,
        Err(stop) => {
            println!("setup failed: {stop:?}");
            tally.count(&Err(stop));
            return tally;
        }
    };
    let mut numbers: Box<dyn Iterator<Item = u64>> =
        if wanted.is_empty() { Box::new(0..) } else { Box::new(wanted.into_iter()) };
    // The crowded round runs however short the time is.
    let is_due = |number: &u64| *number <= ROUND_OF_MANY || Instant::now() < end || !filter.is_empty();
    while let Some(number) = numbers.next().filter(is_due) {
        let start = Instant::now();
        let mut summary = String::new();
        let result = storm.round(number, &mut summary);
        let seconds = start.elapsed().as_secs_f32();
        match &result {
            Ok(()) => println!("ok      round {number}: {summary} ({seconds:.1} s)"),
            Err(stop) => println!("FAILED  seed {} round {number}: {summary} ({seconds:.1} s): {stop:?}", lab.seed),
        }
        tally.count(&result);
        if tally.failed > 0 {
            // The leftovers of a failed round would fail the following ones.
            break;
        }
    }
    drop(storm);
    match messages.alarming() {
        None => println!("(dmesg is not readable)"),
        Some(lines) => lines.iter().for_each(|line| println!("dmesg: {line}")),
    }
    tally
}

/// The volume that all rounds share.
struct Storm<'a> {
    lab: &'a Lab,
    mount: Mount,
    connections: Connections,
    scratch: Scratch,
}

impl<'a> Storm<'a> {
    fn new(lab: &'a Lab) -> Check<Storm<'a>> {
        let scratch = Scratch::new(&lab.scratch, "storm")?;
        let mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
        let mount = mount.with_options(&format!("memory={MEMORY_MIB}M"));
        let connections = Connections::new(&scratch)?;
        Ok(Storm { lab, mount, connections, scratch })
    }

    /// Mounts, applies load, tears the mount down, and verifies the result. Writes a short description of the round to
    /// `summary`.
    fn round(&mut self, number: u64, summary: &mut String) -> Check {
        let mut random = Random::new(self.lab.seed.wrapping_mul(1000).wrapping_add(number));
        let very_many = number % 100 == ROUND_OF_MANY;
        let teardown = random.pick(&TEARDOWNS);
        let at_once = random.one_in(2);
        let count = if very_many { VERY_MANY } else { 2 + random.below(MANY) };
        let again = if at_once { ", mounted again at once" } else { "" };
        *summary = format!("{count} clients, {teardown:?}{again}");

        self.mount.start()?;
        let device = fs::metadata(self.mount.point())?.dev();
        let stop = self.scratch.path().join("stop");
        let args: Vec<ClientArgs> =
            (0..count).map(|client| self.args(number, client, device, &stop, very_many, &mut random)).collect();
        let mut pool = Clients::start(&self.lab.runner, &args, &stop)?;
        self.load(&mut pool, very_many, &mut random)?;
        pool.check_all_running()?;
        let old = self.tear_down(teardown, device, &mut random)?;
        if at_once {
            if !teardown.loses_the_mount() {
                // The old daemon keeps serving as long as anyone uses the detached mount.
                pool.request_stop()?;
            }
            self.mount.start().during("mounting again at once")?;
        }
        let journals = pool.finish(teardown.loses_the_mount(), TIMEOUT)?;
        old.wait_for_exit(teardown)?;
        if !at_once {
            self.mount.clear()?;
            self.mount.fsck()?;
            self.mount.start()?;
        }
        self.verify(&journals)?;
        for one in &args {
            let _ = fs::remove_file(&one.journal);
        }
        self.mount.stop()?;
        ensure!(!is_mount_point(self.mount.point())?, "a mount is left");
        self.mount.check_log()?;
        self.mount.fsck()
    }

    fn args(&self, round: u64, client: u64, device: u64, stop: &Path, small: bool, random: &mut Random) -> ClientArgs {
        let dir = format!("r{round}c{client}");
        ClientArgs {
            point: self.mount.point().to_owned(),
            device,
            journal: self.scratch.path().join(format!("{dir}.journal")),
            dir,
            stop: stop.to_owned(),
            seed: random.next_u64(),
            workload: match (client, small) {
                (0, _) => Workload::Holds,
                (_, true) => Workload::Small,
                (_, false) => Workload::Plain,
            },
        }
    }

    /// Lets the clients work, with random disturbances, until they have made enough progress.
    fn load(&mut self, pool: &mut Clients, very_many: bool, random: &mut Random) -> Check {
        let goal = if very_many { 100_000 } else { random.below(20_000) };
        let daemon = self.mount.pid()?;
        let mut most_kib = 0;
        let start = Instant::now();
        // Suspended or killed clients may never start.
        let enough = |pool: &Clients| pool.progress() >= goal && (!very_many || pool.begun() * 2 > pool.len());
        while !enough(pool) && start.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_millis(random.below(40)));
            match random.below(14) {
                0 => nexus_harness::dentries::drop_unused(self.mount.point())?,
                1..=4 => pool.stop_or_continue(random.next_u64())?,
                5 if random.one_in(3) => pool.kill(random.next_u64())?,
                6 => {
                    signal(daemon, Signal::STOP)?;
                    std::thread::sleep(Duration::from_millis(random.below(120)));
                    signal(daemon, Signal::CONT)?;
                }
                7 => drop(rustix::fs::statfs(self.mount.point())?),
                _ => {}
            }
            most_kib = most_kib.max(self.mount.memory_kib()?);
        }
        let mib = most_kib >> 10;
        ensure!(mib <= MEMORY_MIB, "the daemon took {mib} MiB of memory, its limit is {MEMORY_MIB}");
        if very_many {
            println!("        {} clients of {} at work, {mib} MiB at most", pool.begun(), pool.len());
        }
        Ok(())
    }

    /// Tears the mount down as `teardown` says, and returns its daemon.
    fn tear_down(&mut self, teardown: Teardown, device: u64, random: &mut Random) -> Check<OldDaemon> {
        let mut old = OldDaemon { process: self.mount.take_daemon()?, connection: self.connections.of(device) };
        let point = self.mount.point().to_owned();
        let detach = || rustix::mount::unmount(&point, UnmountFlags::DETACH);
        match teardown {
            Teardown::Detach => detach()?,
            Teardown::Force => rustix::mount::unmount(&point, UnmountFlags::FORCE | UnmountFlags::DETACH)?,
            Teardown::Abort => old.connection.abort()?,
            Teardown::Kill => old.process.kill()?,
            Teardown::Terminate => {
                signal(old.process.id(), Signal::TERM)?;
                wait_until("the daemon unmounts", TIMEOUT, || Ok(!is_mount_point(&point)?))?;
            }
            Teardown::Suspended(then) => {
                signal(old.process.id(), Signal::STOP)?;
                std::thread::sleep(Duration::from_millis(random.below(400)));
                match then {
                    WhileSuspended::Detach => detach()?,
                    WhileSuspended::Abort => old.connection.abort()?,
                    WhileSuspended::Kill => old.process.kill()?,
                }
                std::thread::sleep(Duration::from_millis(random.below(100)));
                if then != WhileSuspended::Kill {
                    signal(old.process.id(), Signal::CONT)?;
                }
            }
        }
        Ok(old)
    }

    /// Verifies each client's directory against its journal, then removes it.
    fn verify(&self, journals: &Journals) -> Check {
        for (name, journal) in journals {
            let dir = self.mount.point().join(name);
            let found = read_files(&dir)?;
            journal.verify(found.as_ref()).during(format!("after the storm, client {name}"))?;
            if found.is_some() {
                fs::remove_dir_all(&dir)?;
            }
        }
        let left: Vec<_> = fs::read_dir(self.mount.point())?.flatten().map(|entry| entry.file_name()).collect();
        ensure!(left.is_empty(), "unexpected files: {left:?}");
        Ok(())
    }
}

fn read_files(dir: &Path) -> Check<Option<BTreeMap<String, Vec<u8>>>> {
    let mut files = BTreeMap::new();
    match fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
        Ok(entries) => {
            for entry in entries {
                let entry = entry?;
                files.insert(entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?);
            }
        }
    }
    Ok(Some(files))
}

/// A daemon whose mount is being torn down. It is killed on drop.
struct OldDaemon {
    process: Child,
    connection: Connection,
}

impl OldDaemon {
    /// Waits for the daemon to exit.
    fn wait_for_exit(mut self, teardown: Teardown) -> Check {
        let mut ended = None;
        let gone = wait_until("the daemon exits", TIMEOUT, || {
            ended = self.process.try_wait()?;
            Ok(ended.is_some())
        });
        gone.map_err(|stop| stop.during(linux::describe_threads(self.process.id())))?;
        match ended {
            Some(status) if status.success() || teardown.kills() => Ok(()),
            _ => Err(Stop::Failed(format!("the daemon exited with {ended:?}"))),
        }
    }
}

impl Drop for OldDaemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        // A thread that is stuck in a notification would make the test hang instead of fail.
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = self.connection.abort();
        }
        let _ = self.process.wait();
    }
}
