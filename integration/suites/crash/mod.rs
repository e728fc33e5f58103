//! Crash consistency: SIGKILL of the daemon and power loss of its disk, at random moments under load.
//!
//! After some crashes the metastore is lost too. After each, fsck must pass, and the volume must show a prefix of the
//! operations that includes all durable ones (invariants I1, I2, I3). When a zone member crashes, the other members
//! must show the same state.

mod shadow;
mod verdict;
mod worker;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::cluster::Cluster;
use nexus_harness::failure::{Check, During, Stop, ensure, fail};
use nexus_harness::lab::{ASYNC, CLOSE, Lab};
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use nexus_harness::tool::wait_until;
use nexus_harness::transport::Transport;
use nexus_harness::tree;
use shadow::Shadow;
use verdict::Guarantee;
use worker::{Shared, Step};

const WORKERS: usize = 4;
/// How long the members of a zone may take to converge.
const TIMEOUT: Duration = Duration::from_secs(60);

/// One case for each kind of crash and seed. The transports alternate.
pub fn cases(lab: &Lab) -> Vec<Case> {
    let mut cases = Vec::new();
    let rounds = lab.scale(lab.shorten(4, 14), 60);
    for options in ["", ASYNC, CLOSE] {
        for crash in [Crash::Kill, Crash::Power, Crash::AllPower] {
            let name = format!("{} seed={} {options}", crash.name(), lab.seed).trim_end().to_owned();
            let case = Case::new(name, move |lab| member(lab, options, crash, lab.seed, (rounds / 3).max(2)));
            let case = case.proves(match crash {
                Crash::Kill => Invariant(1),
                Crash::Power | Crash::AllPower => Invariant(2),
            });
            let is_default = matches!((options, crash), ("", Crash::Power) | (ASYNC, Crash::Kill));
            cases.push(if is_default { case } else { case.long() });
        }
    }
    for seed in lab.seed..lab.seed + lab.scale(3, 6) {
        let by_turns = |index| if (seed + index) % 2 == 0 { Transport::Device } else { Transport::Ring };
        let transport = lab.transport.unwrap_or(by_turns(0));
        let name = format!("sigkill seed={seed} {transport}");
        cases.push(
            Case::new(name, move |lab| sigkill(&lab.or_transport(transport), seed, rounds))
                .proves(Invariant(1))
                .requires(move |_| transport.needed()),
        );
        for (index, kind, invariant) in [(0, ImageKind::Ext4, Invariant(2)), (1, ImageKind::Xfs, Invariant(3))] {
            let transport = lab.transport.unwrap_or(by_turns(index));
            let name = format!("power-loss-{} seed={seed} {transport}", kind.name());
            cases.push(
                Case::new(name, move |lab| power_loss(&lab.or_transport(transport), kind, seed, rounds / 2))
                    .proves(invariant)
                    .requires(move |_| transport.needed()),
            );
        }
    }
    cases
}

/// How a zone crashes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Crash {
    /// The daemon of the member that runs the load is killed.
    Kill,
    /// That member loses power.
    Power,
    /// All members lose power.
    AllPower,
}

impl Crash {
    fn name(self) -> &'static str {
        match self {
            Crash::Kill => "zone-sigkill",
            Crash::Power => "zone-power-loss",
            Crash::AllPower => "zone-power-loss-everywhere",
        }
    }
}

/// Crashes a zone while one member runs all the load.
fn member(lab: &Lab, options: &str, crash: Crash, seed: u64, rounds: u64) -> Check {
    lab.needs_mount()?;
    let (worker, members) = (2, 3);
    let has_disk = |number| crash == Crash::AllPower || crash == Crash::Power && number == worker;
    let zone = Cluster::on_disks(lab, members, options, |number| has_disk(number).then_some(2048))?;
    // An action closes its file, so it is durable on a quorum when it ends, except with asynchronous commits.
    let guarantee =
        if crash == Crash::Kill || options != ASYNC { Guarantee::EveryAction } else { Guarantee::EverySync };
    let mut load = Load::new(lab, seed);
    for round in 0..rounds {
        let context = || format!("round {round}");
        let result = load.crash_under_load(&zone.zone(worker), |moment| {
            moment()?;
            if crash == Crash::AllPower { zone.fail_all() } else { zone.fail(worker) }
        });
        let work = result.during(context())?;
        zone.recover(if crash == Crash::AllPower { 0..members } else { worker..worker + 1 })?;
        // Changes in flight may still commit, but not after a later change has.
        fs::write(zone.zone(worker).join("later"), format!("{round}")).during(context())?;
        zone.agree(TIMEOUT)?;
        load.verify(&zone.zone(worker), work, guarantee).during(context())?;
        for (here, there) in dirs(&zone.zone(worker)).iter().zip(dirs(&zone.zone(0))) {
            let differences = tree::differences(&tree::read(here)?, &tree::read(&there)?, |_, _| true);
            ensure!(differences.is_empty(), "{}: another member differs: {differences:?}", context());
        }
    }
    zone.finish()
}

fn sigkill(lab: &Lab, seed: u64, rounds: u64) -> Check {
    let scratch = Scratch::new(&lab.scratch, "sigkill")?;
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
    let point = mount.point().to_owned();
    let mut load = Load::new(lab, seed);
    for round in 0..rounds {
        mount.start()?;
        let result = load.crash_under_load(&point, |moment| {
            moment()?;
            mount.kill()
        });
        let context = || format!("round {round}");
        let work = result.during(context())?;
        if load.random.one_in(2) {
            start_and_kill(&mut mount, Duration::from_micros(load.random.below(60_000)))?;
        }
        if load.random.one_in(3) {
            lose_metadata(&mount, &mut load.random).during(context())?;
        }
        mount.fsck().during(context())?;
        mount.start()?;
        load.verify(mount.point(), work, Guarantee::EveryAction).during(context())?;
        if load.random.one_in(2) { mount.kill()? } else { mount.stop()? }
    }
    Ok(())
}

fn power_loss(lab: &Lab, kind: ImageKind, seed: u64, rounds: u64) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "power-loss")?;
    let image = Image::new(&scratch, kind, 2048)?;
    let mut mount = lab.mount_on(&image.path().join("data"), &scratch)?;
    let point = mount.point().to_owned();
    let mut load = Load::new(lab, seed);
    for round in 0..rounds {
        mount.start()?;
        let context = || format!("round {round}");
        let result = load.crash_under_load(&point, |moment| {
            moment()?;
            image.cut_power()?;
            mount.kill()
        });
        let work = result.during(context())?;
        image.restore_power()?;
        if load.random.one_in(3) {
            lose_metadata(&mount, &mut load.random).during(context())?;
        }
        mount.fsck().during(context())?;
        mount.start()?;
        load.verify(mount.point(), work, Guarantee::EverySync).during(context())?;
        mount.stop()?;
    }
    drop(mount);
    drop(image);
    Ok(())
}

/// The expected state of each worker's directory between rounds.
struct Load {
    random: Random,
    dirs: Vec<Shadow>,
    /// By how many actions the length of a round varies.
    spread: u64,
}

type Work = Vec<Vec<Step>>;

impl Load {
    fn new(lab: &Lab, seed: u64) -> Load {
        Load { random: Random::new(seed), dirs: Vec::new(), spread: lab.shorten(1000, 2500) }
    }

    /// Starts the workers and calls `crash` with a function that blocks until it is time to crash. Returns the workers'
    /// histories.
    fn crash_under_load(
        &mut self,
        point: &Path,
        crash: impl FnOnce(&mut dyn FnMut() -> Check) -> Check,
    ) -> Check<Work> {
        if self.dirs.is_empty() {
            for dir in dirs(point) {
                fs::create_dir(&dir)?;
                self.dirs.push(Shadow::new());
            }
            // These directories must survive the first power loss.
            fs::File::open(point)?.sync_all()?;
        }
        let shared = Shared::default();
        let goal = if self.random.one_in(6) { self.random.below(40) } else { 100 + self.random.below(self.spread) };
        let seeds: Vec<u64> = (0..WORKERS).map(|_| self.random.next_u64()).collect();
        let (crashed, done) = std::thread::scope(|scope| {
            let workers: Vec<_> = dirs(point)
                .into_iter()
                .zip(self.dirs.clone())
                .zip(seeds)
                .enumerate()
                .map(|(index, ((dir, shadow), seed))| {
                    let max_bytes = if index == 0 { 500_000 } else { 60_000 };
                    let shared = &shared;
                    scope.spawn(move || worker::run(&dir, shadow, seed, max_bytes, shared))
                })
                .collect();
            let mut moment = || {
                let running = || workers.iter().all(|worker| !worker.is_finished());
                wait_until("the workers get far enough", Duration::from_secs(120), || {
                    Ok(shared.acked.load(Ordering::Acquire) >= goal || !running())
                })?;
                shared.cut.store(true, Ordering::Release);
                Ok(())
            };
            let crashed = crash(&mut moment);
            shared.stop.store(true, Ordering::Release);
            let done: Vec<_> = workers.into_iter().map(|worker| worker.join()).collect();
            (crashed, done)
        });
        crashed?;
        let mut work = Work::new();
        for (index, done) in done.into_iter().enumerate() {
            let (steps, error) = done.map_err(|_| Stop::Failed("a worker panicked".to_owned()))?;
            if let Some(error) = error {
                let action = steps.last().map(|step| &step.action);
                fail!("before the crash, worker {index} got \"{error}\" from {action:?}");
            }
            work.push(steps);
        }
        Ok(work)
    }

    /// Verifies the recovered tree against the workers' histories, and makes it the base of the next round.
    fn verify(&mut self, point: &Path, work: Work, guarantee: Guarantee) -> Check {
        let mut judged = Vec::new();
        for (index, ((dir, base), steps)) in dirs(point).iter().zip(&mut self.dirs).zip(work).enumerate() {
            let found = tree::read(dir)?;
            let (survived, now) = verdict::verify(base, &steps, &found, guarantee).during(format!("worker {index}"))?;
            *base = now;
            judged.push((steps, survived));
        }
        verdict::verify_order(&judged)
    }
}

fn dirs(point: &Path) -> Vec<PathBuf> {
    (0..WORKERS).map(|index| point.join(format!("worker{index}"))).collect()
}

/// Starts the daemon and kills it after `delay`, possibly during recovery.
fn start_and_kill(mount: &mut Mount, delay: Duration) -> Check {
    mount.launch()?;
    std::thread::sleep(delay);
    mount.kill()
}

/// Deletes or corrupts the metastore, then repairs the volume.
fn lose_metadata(mount: &Mount, random: &mut Random) -> Check {
    let path = mount.data().join("meta/root.redb");
    if random.one_in(2) {
        fs::remove_file(&path)?;
    } else {
        let file = fs::File::options().write(true).open(&path)?;
        let pages = file.metadata()?.len() / 4096;
        (0..pages).step_by(2).try_for_each(|page| file.write_all_at(&[0xa5; 512], page * 4096))?;
    }
    mount.program().args(["fsck", "--repair"]).arg(mount.data()).run()?.check().during("repairing lost metadata")
}
