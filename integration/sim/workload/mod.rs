//! Plays a [`Plan`]: on each member, programs do what people do, while the plan's faults come and go.

mod editor;
mod events;
mod operator;
pub(crate) mod owner;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use nexus_control::{RawPath, calls};
use nexus_sim_os::{self as os, Task};
use parking_lot::Mutex;

use crate::checks;
use crate::cluster::daemon::Daemon;
use crate::cluster::files::{Method, Save};
use crate::cluster::{Cluster, TOP, Topology, ZONE};
use crate::oracle::Oracle;
use crate::oracle::timeline::Need;
use crate::plan::{self, Plan, Work};
use crate::run::{Required, require};

/// The files that all members append to, and add rows to.
const LOG: &str = "log";
pub(crate) const DATABASE: &str = "shop.db";
/// How long the programs may take to finish what they have begun, once all faults have ended.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

/// Each list is the work of one program, and each member runs all of them side by side.
const PROGRAMS: [&[Work]; 4] = [
    &[
        Work::SaveDocument,
        Work::CopyLargeFile,
        Work::Delete,
        Work::ReadColleagues,
        Work::TakeSnapshot,
        Work::RemoveSnapshot,
        Work::RestoreSnapshot,
    ],
    &[Work::EditNotes],
    &[Work::Append, Work::AddRow, Work::Search],
    &[Work::Status, Work::Gc, Work::Flush, Work::Scrub, Work::RestoreBackup],
];

/// All that the threads of a run share.
///
/// No thread waits while it has the oracle locked, so none can be killed with that lock.
pub(crate) struct World {
    pub plan: Plan,
    pub cluster: Cluster,
    pub oracle: Mutex<Oracle>,
    /// For each member, the programs that were started with its daemon.
    sessions: Vec<Mutex<Option<Session>>>,
    /// The restores that are being checked.
    pub restores: Mutex<Vec<Task<()>>>,
}

struct Session {
    is_ending: Arc<AtomicBool>,
    programs: Vec<Task<()>>,
}

/// One program of one member.
struct Program<'a> {
    world: &'a Arc<World>,
    daemon: &'a Daemon,
    member: usize,
    random: Rng,
}

pub(crate) fn play(plan: &Plan) {
    tracing::info!("{:?}", plan.setup);
    tracing::info!("{:?}", plan.habits);
    let cluster = Cluster::start(plan.setup.clone());
    create_files(&cluster, plan);
    let world = Arc::new(World {
        plan: plan.clone(),
        oracle: Mutex::new(Oracle::new(plan.setup.topology)),
        sessions: cluster.members.iter().map(|_| Mutex::default()).collect(),
        restores: Mutex::default(),
        cluster,
    });
    let members = 0..world.cluster.members.len();
    for member in members.clone() {
        world.start_programs(member);
    }
    let events = events::start(&world);
    std::thread::sleep(plan.duration);
    for member in members.clone() {
        world.ask_programs_to_end(member);
    }
    for event in events {
        event.join();
    }
    tracing::info!("all faults have ended");
    for member in members {
        let has_ended = world.end_programs(member, STOP_TIMEOUT);
        require!(Converges, has_ended, "a program of {} hangs", world.cluster.members[member].name);
    }
    checks::after_the_faults(&world);
    // Closing the volumes is no part of the run.
    std::mem::forget(world);
}

fn create_files(cluster: &Cluster, plan: &Plan) {
    let names: Vec<&str> = cluster.full_members().iter().map(|member| member.name).collect();
    let notes_count = plan.habits.notes_count;
    let created = cluster.members[0].run(move |daemon| {
        for name in names {
            daemon.fs.create_dir(absolute(name))?;
        }
        for number in 0..notes_count {
            let text: String = (1..=8).map(|line| format!("heading {line}\n")).collect();
            Save::SYNCED.write(&daemon.fs, &absolute(&editor::notes(number)), text.as_bytes())?;
        }
        Save::SYNCED.write(&daemon.fs, &absolute(LOG), b"")?;
        // With a zero byte, a merge does not take it for text.
        Save::SYNCED.write(&daemon.fs, &absolute(DATABASE), b"rows\0\n")
    });
    created.required("create the first files");
    if plan.setup.topology == Topology::Witnessed && plan.habits.pins {
        for member in cluster.full_members() {
            member.run(|daemon| daemon.call(calls::pin(ZONE.to_owned(), RawPath("".into())))).required("pin");
        }
    }
    cluster.sync_all();
}

/// The path from the volume's root of a path from the top directory.
pub(crate) fn absolute(path: &str) -> String {
    format!("{TOP}/{path}")
}

impl World {
    fn start_programs(self: &Arc<World>, member: usize) {
        let is_ending = Arc::new(AtomicBool::new(false));
        let mut programs = Vec::new();
        for kinds in PROGRAMS {
            let mut weights = self.plan.habits.weights.clone();
            let is_witness = self.cluster.members[member].is_witness;
            weights.retain(|(work, _)| kinds.contains(work) && (!is_witness || *work == Work::Status));
            if weights.is_empty() {
                continue;
            }
            let (world, is_ending) = (self.clone(), is_ending.clone());
            let random = plan::stream(self.plan.seed, u64::MAX - self.oracle.lock().next_serial());
            programs.extend(self.cluster.members[member].spawn(move |daemon| {
                Program { world: &world, daemon, member, random }.work_until(&is_ending, &weights);
            }));
        }
        *self.sessions[member].lock() = Some(Session { is_ending, programs });
    }

    fn ask_programs_to_end(&self, member: usize) {
        if let Some(session) = &*self.sessions[member].lock() {
            session.is_ending.store(true, Ordering::Relaxed);
        }
    }

    /// Lets a member's programs finish their present work. Returns whether they have done so in time.
    fn end_programs(&self, member: usize, timeout: Duration) -> bool {
        self.ask_programs_to_end(member);
        let Some(session) = self.sessions[member].lock().take() else { return true };
        let deadline = os::now() + timeout;
        while !session.programs.iter().all(Task::has_ended) {
            if os::now() > deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        true
    }
}

impl Program<'_> {
    fn work_until(mut self, is_ending: &AtomicBool, weights: &[(Work, u32)]) {
        let choices: Vec<Work> = weights.iter().flat_map(|(work, weight)| vec![*work; *weight as usize]).collect();
        loop {
            std::thread::sleep(plan::up_to(&mut self.random, self.world.plan.habits.max_rest));
            if is_ending.load(Ordering::Relaxed) {
                return;
            }
            match plan::pick(&mut self.random, &choices) {
                Work::SaveDocument => self.save_document(),
                Work::CopyLargeFile => self.copy_large_file(),
                Work::Delete => self.delete(),
                Work::ReadColleagues => self.read_colleagues(),
                Work::TakeSnapshot => self.take_snapshot(),
                Work::RemoveSnapshot => self.remove_snapshot(),
                Work::RestoreSnapshot => self.restore_snapshot(),
                Work::EditNotes => self.edit_notes(),
                Work::Append => self.append(),
                Work::AddRow => self.add_row(),
                Work::Search => self.search(),
                Work::Status => self.status(),
                Work::Gc => self.gc(),
                Work::Flush => self.flush(),
                Work::Scrub => self.scrub(),
                Work::RestoreBackup => checks::backups::restore_newest(self.world, None),
            }
        }
    }

    fn name(&self) -> &'static str {
        self.world.cluster.members[self.member].name
    }

    fn draw_syncs(&mut self) -> bool {
        self.random.f64() < self.world.plan.habits.sync_share
    }

    fn draw_save(&mut self) -> Save {
        let habits = &self.world.plan.habits;
        let method = if self.random.f64() < habits.rename_share { Method::Rename } else { Method::Truncate };
        let pause = plan::up_to(&mut self.random, habits.max_pause);
        Save { method, pause, syncs: self.draw_syncs() }
    }

    /// Logs an operation, and requires that it succeeds unless a fault explains its failure.
    fn attempt<T, E: Display>(&self, what: &str, need: Need, operation: impl FnOnce() -> Result<T, E>) -> Option<T> {
        let began = os::now();
        tracing::info!("begins to {what}");
        let error = match operation() {
            Ok(value) => {
                tracing::info!("did {what}");
                return Some(value);
            }
            Err(error) => error,
        };
        let is_explained = self.world.oracle.lock().timeline.explains_failure(self.member, need, began);
        require!(Available, is_explained, "{} cannot {what}, and no fault explains that: {error}", self.name());
        tracing::info!("cannot {what}: {error}");
        None
    }
}
