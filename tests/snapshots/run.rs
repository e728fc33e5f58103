//! One run of the model test: applies actions to the system and the reference, crashes the system, and compares them.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_kernel::fs::OpenOptions;
use nexus_kernel::model::history_keys::{PIN_REF, SAVED, STAGED};
use nexus_kernel::{Error, FileId};

use crate::action::{self, Action, Outcome};
use crate::changes::{self, Change};
use crate::common::Random;
use crate::common::model::{Id, Kind};
use crate::reference::{Fork, Image, Reference, Snapshot, Timeline, VOLUME, difference, subtree};
use crate::system::{Host, Sizes, System};

/// The number of points at which one action is interrupted, at most.
const MAX_INTERRUPTIONS: u64 = 5;
/// The number of log lines that a failure prints.
const LOG_TAIL_LINES: usize = 600;

/// Interruptions take most of the time, so only some seeds have them.
fn is_interrupted(seed: u64) -> bool {
    seed.is_multiple_of(2)
}

fn has_large_patches(seed: u64) -> bool {
    seed.is_multiple_of(4)
}

/// How often each kind of event has happened.
pub type Coverage = BTreeMap<&'static str, u64>;

/// A file that is kept open, whatever happens to its names.
struct OpenFile {
    timeline: String,
    id: Id,
    file: FileId,
    handle: u64,
    content: Arc<Vec<u8>>,
}

pub struct Run<'a> {
    seed: u64,
    random: Random,
    system: Option<System>,
    host: Host,
    reference: Reference,
    /// The states before `reference` that a power cut may leave, oldest first.
    earlier: Vec<Reference>,
    open_files: Vec<OpenFile>,
    /// The timeline that is being worked in. It changes rarely, so that many merges have no conflict.
    focus: String,
    log: Vec<String>,
    coverage: &'a mut Coverage,
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.log.iter().skip(self.log.len().saturating_sub(LOG_TAIL_LINES)).for_each(|line| println!("{line}"));
            println!("failed with SEED={}", self.seed);
        }
    }
}

impl<'a> Run<'a> {
    pub fn new(seed: u64, coverage: &'a mut Coverage) -> Run<'a> {
        let host = Host::new(if has_large_patches(seed) { Sizes::Small } else { Sizes::Tiny });
        let system = Some(host.start(SimDisk::new()));
        let (random, reference, focus) = (Random::new(seed), Reference::new(), VOLUME.to_owned());
        let (earlier, open_files, log) = Default::default();
        let mut run = Run { seed, random, system, host, reference, earlier, open_files, focus, log, coverage };
        // The first snapshot has to index existing names.
        (0..60).for_each(|_| run.change_files());
        run
    }

    fn system(&self) -> &System {
        self.system.as_ref().unwrap()
    }

    fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    pub fn step(&mut self) {
        if self.random.below(12) == 0 || !self.reference.timelines.contains_key(&self.focus) {
            self.focus = self.random.one_of(&self.reference.timelines.keys().collect::<Vec<_>>()).unwrap().to_string();
        }
        match self.random.below(200) {
            0..=139 => self.change_files(),
            140..=145 => self.open_or_close(),
            146..=147 => self.compare(),
            148 => self.kill(),
            149..=150 => self.cut_power(),
            _ => match Action::random(&mut self.random, &self.reference, &self.focus, self.log.len() as u64) {
                Some(action) if is_interrupted(self.seed) && self.random.below(12) == 0 => self.interrupt(&action),
                Some(action) => drop(self.apply(&action)),
                None => {}
            },
        }
    }

    fn change_files(&mut self) {
        for operation in
            action::operations(&mut self.random, self.reference.model(&self.focus), has_large_patches(self.seed))
        {
            self.apply(&Action::File { timeline: self.focus.clone(), operation });
        }
    }

    /// Applies an action to both sides. Returns whether it can be interrupted: it succeeded, in one step.
    fn apply(&mut self, action: &Action) -> bool {
        let mut line = format!("{action:?}");
        line.truncate(line.find("data:").or(line.find("value:")).unwrap_or(line.len()));
        self.log.push(line);
        self.host.clock.advance_ms(10);
        if let Action::RemoveBranch { name } = action {
            self.close_files(|open| open.timeline == *name);
        }
        let system = self.system.as_mut().unwrap();
        let (change, counts) = (
            Change::prepare(system, &self.reference, action),
            [SAVED, PIN_REF].map(|prefix| match action {
                Action::Compact | Action::Reclaim => system.count(prefix),
                _ => 0,
            }),
        );
        let refusal = change.as_ref().map_or_else(|| refusal(&self.reference, action), Change::refusal);
        let outcome = match (action.perform(system, &self.reference), refusal) {
            (Ok(outcome), None) => outcome,
            (Err(error), Some(expected)) if error.to_string().contains(expected) => {
                self.compare();
                return false;
            }
            (result, _) => {
                panic!("expected the error {refusal:?}, got {:?}", result.err().map(|error| error.to_string()))
            }
        };
        self.earlier.push(self.reference.clone());
        let is_one_step = change.as_ref().is_none_or(Change::is_one_step);
        if let Some(change) = change {
            let event = change.verify(self.system.as_ref().unwrap(), &mut self.reference, &outcome);
            self.log.push(format!("  {event}"));
            self.count(event);
        } else {
            self.update_reference(action, &outcome);
        }
        if action.is_durable(&outcome) {
            self.earlier.clear();
        }
        if matches!(action, Action::Compact | Action::Reclaim) {
            let [saved, moved] = [SAVED, PIN_REF].map(|prefix| self.system().count(prefix));
            (saved < counts[0]).then(|| self.count("pruning"));
            (moved > counts[1]).then(|| self.count("compaction of pinned content"));
        }
        for open in &mut self.open_files {
            if let Some(Kind::File(content)) =
                self.reference.model(&open.timeline).inodes.get(&open.id).map(|inode| &inode.kind)
            {
                open.content = content.clone();
            }
        }
        if matches!(action, Action::Reclaim | Action::Merge { .. } | Action::Restore { .. }) {
            self.compare();
        }
        is_one_step
    }

    fn update_reference(&mut self, action: &Action, outcome: &Outcome) {
        match action {
            Action::File { timeline, operation } => {
                let model = self.reference.model(timeline);
                if let Outcome::Created(id) = outcome {
                    model.next = *id;
                }
                operation.apply(model);
            }
            Action::Snapshot { timeline, dir, name } => {
                let image = Arc::new(self.copy(timeline, *dir));
                self.reference.snapshots.push(Snapshot { name: name.clone(), timeline: timeline.clone(), image });
            }
            Action::RemoveSnapshot { name } => self.reference.snapshots.retain(|snapshot| snapshot.name != *name),
            Action::Branch { timeline, dir, name } => self.add_branch(name, timeline, None, &self.copy(timeline, *dir)),
            Action::BranchFrom { snapshot, name } => {
                let Snapshot { timeline, image, .. } = self.reference.snapshot(snapshot).clone();
                self.add_branch(name, &timeline, Some(snapshot.clone()), &image);
            }
            Action::RemoveBranch { name } => {
                self.reference.timelines.remove(name);
                self.reference.snapshots.retain(|snapshot| snapshot.timeline != *name);
            }
            Action::Merge { .. } | Action::Restore { .. } | Action::Compact | Action::Reclaim => {}
        }
    }

    /// Copies a directory of the reference. The inode records, which the reference cannot predict, are the live ones.
    fn copy(&self, timeline: &str, dir: Id) -> Image {
        let records = self.system().read(self.system().file(timeline, dir)).records;
        Image { model: subtree(&self.reference.timelines[timeline].model, dir), records }
    }

    fn add_branch(&mut self, name: &str, parent: &str, from: Option<String>, image: &Image) {
        if let Some(text) = image.difference(&self.system().read(self.system().file(name, 0))) {
            panic!("the new branch is not an exact copy:\n{text}");
        }
        let fork = Some(Fork { parent: parent.to_owned(), from, base: Some(image.model.clone()) });
        self.reference.timelines.insert(name.to_owned(), Timeline { model: image.model.clone(), fork });
        self.focus = name.to_owned();
    }

    fn open_or_close(&mut self) {
        if self.open_files.len() > 8 {
            return self.close_files(|_| true);
        }
        let model = self.reference.model(&self.focus).clone();
        for (id, inode) in model.inodes {
            if let Kind::File(content) = inode.kind
                && self.random.below(4) == 0
            {
                let file = self.system().file(&self.focus, id);
                let handle = self.system().volume.fs().open(file, OpenOptions::default()).unwrap();
                self.log.push(format!("open {id} in {:?}", self.focus));
                self.open_files.push(OpenFile { timeline: self.focus.clone(), id, file, handle, content });
            }
        }
    }

    fn close_files(&mut self, which: impl Fn(&OpenFile) -> bool) {
        for open in self.open_files.extract_if(.., |open| which(open)).collect::<Vec<_>>() {
            self.log.push(format!("close {} in {:?}", open.id, open.timeline));
            assert!(self.system().content(open.file) == *open.content, "an open file has the wrong content");
            self.system().volume.fs().release(open.file, open.handle).unwrap();
            if !self.reference.model(&open.timeline).inodes.contains_key(&open.id) {
                self.count("read of an unlinked file");
            }
        }
    }

    fn compare(&mut self) {
        if let Some(text) = self.reference.difference(&self.system().state()) {
            panic!("{text}");
        }
        if self.random.below(3) == 0 {
            changes::check_diffs(self.system.as_ref().unwrap(), &self.reference, &mut self.random);
        }
    }

    /// Abandons the system and starts another on `disk`.
    fn restart(&mut self, disk: SimDisk) {
        self.open_files.clear();
        self.system = None;
        self.system = Some(self.host.start(disk));
    }

    /// Restarts on `disk`, which must be free of damage and have one of the `allowed` states. Returns the index of that.
    fn recover(&mut self, disk: SimDisk, allowed: &[Reference]) -> usize {
        self.restart(disk);
        let state = self.system().state();
        let Some(at) = allowed.iter().rposition(|reference| reference.difference(&state).is_none()) else {
            let nearest = allowed.iter().filter_map(|reference| reference.difference(&state)).min_by_key(String::len);
            panic!("none of {} allowed states was recovered; the nearest:\n{}", allowed.len(), nearest.unwrap());
        };
        self.system().check();
        self.reference = allowed[at].clone();
        // States that look the same may still differ in what has been merged.
        for other in allowed[..at].iter().filter(|other| other.difference(&state).is_none()) {
            for (name, timeline) in other.timelines.iter().filter(|(name, _)| *name != VOLUME) {
                let (base, fork) =
                    (timeline.fork.as_ref().and_then(|fork| fork.base.as_ref()), self.reference.fork(name));
                fork.base.take_if(|own| base.is_none_or(|base| difference(base, own).is_some()));
            }
        }
        self.reference.adopt(state);
        at
    }

    fn kill(&mut self) {
        self.log.push("kill".to_owned());
        self.count("kill");
        let allowed = [self.reference.clone()];
        self.recover(self.system().disk.fork(), &allowed);
    }

    fn cut_power(&mut self) {
        self.log.push("power cut".to_owned());
        self.count("power cut");
        let mut allowed = std::mem::take(&mut self.earlier);
        allowed.push(self.reference.clone());
        let seed = self.random.next();
        let at = self.recover(self.system().disk.power_cut(seed), &allowed);
        self.log.push(format!("  lost {} actions", allowed.len() - 1 - at));
        self.system().volume.sync().unwrap();
    }

    /// Applies an action to learn its result, and then repeats it on copies of the disk that stop accepting writes at some
    /// point, as in a kill or a power cut. The run goes on from the last of these.
    fn interrupt(&mut self, action: &Action) {
        self.system().volume.sync().unwrap();
        let (disk, before) = (self.system().disk.fork(), self.reference.clone());
        self.earlier.clear();
        self.restart(disk.fork());
        if !self.apply(action) {
            return;
        }
        let (mut allowed, mut writes) = ([before, self.reference.clone()], 0);
        if let Action::Merge { name, .. } = action {
            allowed[1].fork(name).base = None;
        }
        for _ in 0..=self.random.below(MAX_INTERRUPTIONS) {
            writes += self.random.below(if matches!(action, Action::Compact | Action::Reclaim) { 40 } else { 4 });
            self.restart(disk.fork());
            let system = self.system.as_mut().unwrap();
            system.disk.fail_after(writes, Error::Io("simulated crash".to_owned()));
            let result = action.perform(system, &allowed[0]);
            let is_power_cut = self.random.below(2) == 0;
            let left = if is_power_cut { system.disk.power_cut(self.random.next()) } else { system.disk.fork() };
            self.log.push(format!("  again, stopped after {writes} writes; power cut: {is_power_cut}"));
            let is_promised = result.as_ref().is_ok_and(|outcome| action.is_durable(outcome));
            match self.recover(left, &allowed[usize::from(is_promised)..]) {
                _ if result.is_ok() => break,
                0 => self.count("interruption that left the old state"),
                _ => self.count("interruption that left the new state"),
            }
            if self.system().count(STAGED) > 0 {
                self.count("interruption of a staged command");
            }
        }
        self.system().volume.sync().unwrap();
        self.earlier.clear();
    }

    /// Removes everything, and checks that all space is returned.
    pub fn finish(mut self) {
        self.close_files(|_| true);
        self.compare();
        self.system().check();
        for name in self.reference.model(VOLUME).dir(0).clone().into_keys() {
            for operation in action::removal(self.reference.model(VOLUME), 0, &name) {
                self.apply(&Action::File { timeline: VOLUME.to_owned(), operation });
            }
        }
        self.apply(&Action::Reclaim);
        while self.reference.timelines.len() > 1 {
            let mut names = self.reference.timelines.keys().filter(|name| *name != VOLUME);
            let name = names.find(|name| self.reference.forks().all(|fork| fork.parent != **name)).unwrap().clone();
            self.apply(&Action::RemoveBranch { name });
        }
        while let Some(name) = self.random.one_of(&self.reference.snapshots).map(|snapshot| snapshot.name.clone()) {
            self.apply(&Action::RemoveSnapshot { name });
        }
        // An abandoned staged command is recognized by its age.
        self.host.clock.advance_ms(24 * 3600 * 1000);
        self.system().check_empty();
    }
}

/// Returns a part of the error that the action must fail with.
fn refusal(reference: &Reference, action: &Action) -> Option<&'static str> {
    let is_needed = match action {
        Action::RemoveSnapshot { name } => reference.forks().any(|fork| fork.from.as_ref() == Some(name)),
        Action::RemoveBranch { name } => reference.forks().any(|fork| fork.parent == *name),
        _ => false,
    };
    is_needed.then_some("depends on it")
}
