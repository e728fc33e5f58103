//! [`Plan`]: the cluster, the workload and the faults that a seed stands for.
//!
//! Each seed first chooses which kinds of fault and of work it has at all, and how often. So some runs have few kinds and
//! many of each, and reach states that an even mixture would not. This is known as swarm testing.

use std::time::Duration;

use fastrand::Rng;
use nexus::config::{BackupTimes, Compression};
use nexus_kernel::model::FsyncLevel;

use crate::cluster::faults::Fault;
use crate::cluster::store::ObjectKind;
use crate::cluster::{Setup, Topology};
use crate::run::Job;

/// What the programs of a member can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Work {
    SaveDocument,
    CopyLargeFile,
    Delete,
    ReadColleagues,
    TakeSnapshot,
    RemoveSnapshot,
    RestoreSnapshot,
    EditNotes,
    Append,
    AddRow,
    Search,
    Status,
    Gc,
    Flush,
    Scrub,
    RestoreBackup,
}

/// How the programs behave.
#[derive(Clone, Debug)]
pub(crate) struct Habits {
    /// How often each kind of work is done, relative to the others. Some kinds are missing.
    pub weights: Vec<(Work, u32)>,
    /// The longest time between two pieces of a program's work.
    pub max_rest: Duration,
    /// The longest time between an editor's read and its save.
    pub max_thought: Duration,
    /// The longest time between the calls of one save.
    pub max_pause: Duration,
    pub max_file_bytes: usize,
    pub rename_share: f64,
    pub sync_share: f64,
    pub notes_count: usize,
    /// Whether members of a zone with a store keep all its content.
    pub pins: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Mishap {
    Fault(Fault),
    /// All members lose power at once.
    Blackout,
    /// A member runs `zone sync --wait`, and then reads its files without a network.
    Departure {
        host: usize,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    /// Its position in the seed's whole plan.
    pub number: usize,
    /// From the start of the workload.
    pub start: Duration,
    pub duration: Duration,
    pub mishap: Mishap,
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub seed: u64,
    pub setup: Setup,
    pub habits: Habits,
    /// How long the programs work.
    pub duration: Duration,
    pub events: Vec<Event>,
}

/// Chooses the scheduler's and the kernel's thresholds. They apply to scenarios too.
pub(crate) fn machine_settings(seed: u64) -> nexus_sim_os::Settings {
    let random = &mut stream(seed, 0);
    nexus_sim_os::Settings {
        seed,
        preempt_one_in: pick(random, &[2, 8, 32]),
        stall_one_in: pick(random, &[0, 50, 500]),
        max_stall: millis(pick(random, &[1, 20])),
        max_sync_time: Duration::from_micros(pick(random, &[200, 2_000, 20_000])),
        socket_buffer_bytes: pick(random, &[256 << 10, 1 << 20, 4 << 20]),
    }
}

/// One of a seed's independent sequences of random numbers.
pub(crate) fn stream(seed: u64, number: u64) -> Rng {
    Rng::with_seed(Rng::with_seed(seed).u64(..) ^ Rng::with_seed(!number).u64(..))
}

pub(crate) fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())]
}

pub(crate) fn up_to(random: &mut Rng, limit: Duration) -> Duration {
    Duration::from_micros(random.u64(..=limit.as_micros() as u64))
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

impl Plan {
    pub(crate) fn of(job: &Job) -> Plan {
        let random = &mut stream(job.seed, 1);
        let setup = draw_setup(random);
        let mut plan = Plan {
            seed: job.seed,
            habits: draw_habits(random),
            duration: seconds(pick(random, &[40, 80, 160])),
            events: draw_events(random, &setup),
            setup,
        };
        for event in &mut plan.events {
            event.start = up_to(random, plan.duration);
        }
        plan.events.sort_by_key(|event| event.start);
        for (event, number) in plan.events.iter_mut().zip(1..) {
            event.number = number;
        }
        if let Some(numbers) = &job.only_faults {
            plan.events.retain(|event| numbers.contains(&event.number));
        }
        plan
    }
}

fn draw_setup(random: &mut Rng) -> Setup {
    use Topology::*;
    let mut setup = Setup::of(pick(random, &[Lone, Pair, Pair, Witnessed, Strong]));
    setup.has_nat = random.u8(..4) == 0;
    setup.has_tiny_sizes = random.u8(..4) != 0;
    setup.delay = Duration::from_micros(pick(random, &[100, 1_000, 15_000]));
    setup.memory_bytes = pick(random, &[64 << 20, 256 << 20]);
    setup.options.zone_timeout = seconds(pick(random, &[10, 30]));
    setup.backups = pick(random, &[None, Some(BackupTimes::Every(seconds(2))), Some(BackupTimes::Fsync)]);
    setup.fsync = pick(random, &[None, Some(FsyncLevel::Local)]);
    setup.compression = pick(random, &[None, Some(Compression::Lz4)]);
    if setup.backups == Some(BackupTimes::Fsync) {
        setup.fsync = None;
    }
    setup
}

fn draw_habits(random: &mut Rng) -> Habits {
    use Work::*;
    let usual = [
        (SaveDocument, 8),
        (CopyLargeFile, 3),
        (Delete, 2),
        (ReadColleagues, 2),
        (TakeSnapshot, 1),
        (RemoveSnapshot, 1),
        (RestoreSnapshot, 1),
        (EditNotes, 8),
        (Append, 4),
        (AddRow, 4),
        (Search, 4),
        (Status, 4),
        (Gc, 2),
        (Flush, 2),
        (Scrub, 1),
        (RestoreBackup, 1),
    ];
    let weights = usual.map(|(work, weight)| (work, weight * pick(random, &[0, 1, 1, 4])));
    Habits {
        weights: weights.into_iter().filter(|(_, weight)| *weight > 0).collect(),
        max_rest: seconds(pick(random, &[2, 6, 15])),
        max_thought: millis(pick(random, &[10, 3_000, 30_000])),
        max_pause: millis(pick(random, &[0, 50, 2_000])),
        max_file_bytes: pick(random, &[100 << 10, 600 << 10, 3 << 20]),
        rename_share: pick(random, &[0.0, 0.5, 1.0]),
        sync_share: pick(random, &[0.0, 0.5, 1.0]),
        notes_count: random.usize(1..=3),
        pins: random.bool(),
    }
}

/// Chooses what happens and for how long, but not yet when.
fn draw_events(random: &mut Rng, setup: &Setup) -> Vec<Event> {
    let mut kinds: Vec<usize> = (0..draw_mishaps(random, setup).len()).collect();
    random.shuffle(&mut kinds);
    kinds.truncate(pick(random, &[1, 2, 3, 6, usize::MAX]));
    let max_duration = seconds(pick(random, &[3, 20, 60]));
    let mut events = Vec::new();
    for _ in 0..pick(random, &[2, 5, 12]) {
        let mishap = draw_mishaps(random, setup)[pick(random, &kinds)];
        events.push(Event { number: 0, start: Duration::ZERO, duration: up_to(random, max_duration), mishap });
    }
    events
}

/// One mishap of each kind that the cluster can have, always in the same order.
fn draw_mishaps(random: &mut Rng, setup: &Setup) -> Vec<Mishap> {
    let topology = setup.topology;
    let host = random.usize(..topology.member_count());
    let full_member = random.usize(..topology.full_member_count());
    let host_count = topology.member_count() + usize::from(topology.has_store());
    let any_host = random.usize(..host_count);
    let peer = (any_host + random.usize(1..host_count)) % host_count;
    let mut faults = vec![
        Fault::Isolated { host: any_host },
        Fault::Cut { host: any_host, peer },
        Fault::OneWayCut { host: any_host, peer },
        Fault::ConnectionsReset { host: any_host },
        Fault::Delay { host: any_host, delay: millis(random.u64(20..=80)) },
        Fault::SlowUplink {
            host: full_member,
            bytes_per_second: pick(random, &[250_000, 1_000_000]),
            queue: millis(pick(random, &[50, 300])),
        },
        Fault::FullDisk { host, free_bytes: pick(random, &[0, 64 << 10, 4 << 20]) },
        Fault::Killed { host },
        Fault::PowerLoss { host },
        Fault::Unmounted { host },
        Fault::Asleep { host },
        Fault::WrongClock { host, ahead_seconds: pick(random, &[-7200, -300, -5, 5, 300, 7200]) },
    ];
    if topology != Topology::Lone {
        faults.push(Fault::Firewall { host });
    }
    if topology.is_eventual() {
        faults.push(Fault::OfflineByHand { host: full_member });
    }
    if topology.has_store() {
        faults.extend([
            Fault::StoreFull { free_bytes: pick(random, &[0, 100 << 10]) },
            Fault::StoreRefuses,
            Fault::ObjectLost { kind: ObjectKind::Content, choice: random.usize(..1000) },
            Fault::ObjectLost { kind: ObjectKind::Backup, choice: random.usize(..1000) },
        ]);
    }
    let mut mishaps: Vec<Mishap> = faults.into_iter().map(Mishap::Fault).collect();
    mishaps.push(Mishap::Blackout);
    if topology.is_eventual() {
        mishaps.push(Mishap::Departure { host: full_member });
    }
    mishaps
}
