//! [`World`]: a zone and its members, the steps that they take, and what must hold after each.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::command::HistoryOp;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::query::history::{read, visit_saved_values};
use nexus_kernel::query::scan;
use nexus_kernel::{Command, Error, Ino, NexusFs, SnapshotId, Zone, ZoneIndex};
use nexus_zone::BranchCache;
use nexus_zone::cluster::raft::{InFlight, LocalBranch};

use super::network::{Blobs, Fault, Link, SkewedClock, new_zone};
use super::tree::{Editor, Tree, UNREADABLE, Unit, split, tokens};
use crate::offline::branch::OfflineBranch;
use crate::offline::conflict::ConflictRecord;
use crate::offline::merge::{self, Merged};
use crate::offline::seed::Seed;
use crate::offline::upload::Upload;
use crate::offline::{Member, base};

const CACHE_BYTES: u64 = 64 << 10;

struct Node {
    member: Member,
    link: Arc<Link>,
    /// Stands for the member's own disk.
    disk: Arc<Link>,
    away: Option<Away>,
}

/// A member's time offline.
struct Away {
    branch: Arc<OfflineBranch>,
    tree: Tree,
    base: SnapshotId,
    /// How many groups of its changes in flight the zone has committed.
    committed: u64,
    /// Whether other members have changed the zone meanwhile.
    is_overtaken: bool,
    is_expired: bool,
    /// How many patches the link may have committed: one more for each change after an attempt to merge.
    patch_limit: usize,
    has_tried: bool,
}

pub(crate) struct World {
    zone: Arc<DirectZone>,
    blobs: Arc<Blobs>,
    fs: Arc<NexusFs>,
    nodes: Vec<Node>,
    /// The zone's files.
    pub tree: Tree,
    written: BTreeSet<String>,
    erased: BTreeSet<String>,
    /// The versions of units that a member has written.
    versions: BTreeSet<Unit>,
    /// Whether an absent member has lost its base. It then has only the files that it has changed.
    has_expired: bool,
    /// The steps so far.
    pub trace: Vec<String>,
}

impl World {
    /// Creates a zone with one member for each error of a clock, in seconds. Their names are `a`, `b` and so on.
    pub(super) fn new(skews: &[i64]) -> World {
        let blobs = Arc::<Blobs>::default();
        let clock = |skew| Arc::new(SkewedClock(skew, Default::default()));
        let zone = new_zone(100, &blobs, clock(0));
        let fs = NexusFs::with_zone(new_zone(101, &blobs, clock(0)), blobs.clone(), FsOptions::default()).unwrap();
        let node = |(id, skew): (u8, &i64)| {
            let clock = clock(*skew);
            let link = Arc::new(Link::new(zone.clone(), clock.clone()));
            let disk = Arc::new(Link::new(new_zone(id, &blobs, clock.clone()), clock));
            let member = Member {
                id: id.into(),
                name: char::from(b'a' + id - 1).into(),
                shared: link.clone(),
                host: disk.clone(),
                content: blobs.clone(),
                cache: Arc::new(BranchCache::new(CACHE_BYTES)),
            };
            Node { member, link, disk, away: None }
        };
        let nodes = (1..).zip(skews).map(node).collect();
        let (tree, written, erased, versions, has_expired, trace) = Default::default();
        World { zone, blobs, fs: Arc::new(fs), nodes, tree, written, erased, versions, has_expired, trace }
    }

    pub(super) fn is_offline(&self, who: usize) -> bool {
        self.nodes[who].away.is_some()
    }

    pub(super) fn is_expired(&self, who: usize) -> bool {
        self.nodes[who].away.as_ref().is_some_and(|away| away.is_expired)
    }

    /// Returns the files that a member sees.
    pub(super) fn view(&self, who: usize) -> &Tree {
        self.nodes[who].away.as_ref().map_or(&self.tree, |away| &away.tree)
    }

    pub(super) fn conflicts(&self) -> Vec<ConflictRecord> {
        ConflictRecord::all(&*self.zone).unwrap().into_iter().map(|(_, record)| record).collect()
    }

    fn commands(&mut self, tree: &mut Tree, zone: &dyn Zone, script: &str) -> Vec<Command> {
        let blobs = &*self.blobs;
        let written = &mut self.written;
        let erased = &mut self.erased;
        let commands = Editor { tree, zone, blobs, written, erased, commands: Vec::new() }.run(script);
        self.versions.extend(tree.units().into_values());
        commands
    }

    fn overtake_all_but(&mut self, who: usize) {
        for (_, node) in self.nodes.iter_mut().enumerate().filter(|(other, _)| *other != who) {
            node.away.iter_mut().for_each(|away| away.is_overtaken = true);
        }
    }

    /// Reads the zone after a member may have changed it.
    fn observe(&mut self, who: usize) {
        let tree = Tree::read(&self.fs, &*self.zone);
        if tree != self.tree {
            self.trace.push(format!("    zone: {}", tree.render()));
            self.overtake_all_but(who);
        }
        self.tree = tree;
        for (stem, unit) in self.tree.units() {
            assert!(self.has_expired || self.versions.contains(&unit), "a unit mixes versions: {stem}");
        }
        for (path, file) in &self.tree.0 {
            assert!(self.has_expired || file.data != UNREADABLE, "content is lost: {path}");
        }
    }

    pub(super) fn run(&mut self, who: usize, script: &str) {
        self.trace.push(format!("{who}: {script}"));
        let mut tree = self.view(who).clone();
        let node = &self.nodes[who];
        let zone = node.away.as_ref().map_or(node.member.shared.clone(), |away| away.branch.clone() as Arc<dyn Zone>);
        for command in self.commands(&mut tree, &*zone, script) {
            zone.propose(&command).unwrap();
        }
        match &mut self.nodes[who].away {
            Some(away) => {
                away.patch_limit += usize::from(std::mem::take(&mut away.has_tried));
                away.tree = tree;
            }
            None => {
                self.tree = tree;
                self.overtake_all_but(who);
            }
        }
    }

    /// Runs a script offline, whose first command fails once because the disk takes only `writes` more changes.
    pub(super) fn run_with_retry(&mut self, who: usize, script: &str, writes: usize) {
        let mut tree = self.view(who).clone();
        let branch = self.nodes[who].away.as_ref().unwrap().branch.clone();
        let commands = self.commands(&mut tree, &*branch, script);
        self.nodes[who].disk.state.lock().fault = Some((Fault::Lost, writes));
        branch.propose(&commands[0]).unwrap_err();
        for command in &commands {
            branch.propose(command).unwrap();
        }
        self.nodes[who].away.as_mut().unwrap().tree = tree;
    }

    /// Gives a member that is online the newest base, after taking one if `is_new`.
    pub(super) fn renew(&mut self, who: usize, is_new: bool) {
        self.trace.push(format!("{who} renews, new base: {is_new}"));
        let member = &self.nodes[who].member;
        if is_new {
            member.take_base().unwrap();
        }
        member.prepare().unwrap();
    }

    /// Takes a member offline with scripts in flight, of which the zone commits the first `committed`.
    pub(super) fn leave(&mut self, who: usize, scripts: &[&str], committed: usize) {
        let member = self.nodes[who].member.clone();
        if !member.is_ready().unwrap() {
            self.renew(who, true);
        }
        self.trace.push(format!("{who} leaves with {scripts:?}, of which {committed} commit"));
        let mut tree = self.tree.clone();
        let mut in_flight = Vec::new();
        for (id, script) in (0..).zip(scripts) {
            in_flight.push(InFlight { id, commands: self.commands(&mut tree, &*member.shared, script) });
        }
        let seed = read(&*member.shared, |state| Seed::read(&member, state)).unwrap();
        let base = seed.base.id;
        let (branch, results) = OfflineBranch::create(&member, seed, 1, &in_flight, false).unwrap();
        assert!(results.iter().all(Result::is_ok), "a change in flight failed: {results:?}");
        branch.copy_adopted_content();
        assert_eq!(Tree::read(&self.fs, &branch), tree, "going offline changed the files");
        for command in in_flight[..committed].iter().flat_map(|changes| &changes.commands) {
            self.zone.propose(command).unwrap();
        }
        if committed > 0 {
            self.observe(who);
        }
        let patch_limit = self.nodes[who].link.state.lock().patches + 1;
        self.nodes[who].away = Some(Away {
            branch: Arc::new(branch),
            tree,
            base,
            committed: committed as u64,
            is_overtaken: false,
            is_expired: false,
            patch_limit,
            has_tried: false,
        });
    }

    /// Takes a member offline with one group in flight, of which the zone refuses the first command and commits the rest.
    pub(super) fn leave_with_refusal(&mut self, who: usize, script: &str) {
        self.renew(who, true);
        let member = self.nodes[who].member.clone();
        let mut tree = self.tree.clone();
        let commands = self.commands(&mut tree, &*member.shared, script);
        let last = commands.len() as u64 - 1;
        let seed = read(&*member.shared, |state| Seed::read(&member, state)).unwrap();
        let base = seed.base.id;
        let in_flight = [InFlight { id: last, commands: commands.clone() }];
        let (branch, _) = OfflineBranch::create(&member, seed, 1, &in_flight, false).unwrap();
        branch.record_acknowledged((0..=last).collect());
        for command in &commands[1..] {
            self.zone.propose(command).unwrap();
        }
        self.observe(who);
        branch.keep_failed_in_flight(|_, seqs| Ok(seqs.first().copied())).unwrap();
        self.nodes[who].away = Some(Away {
            branch: Arc::new(branch),
            tree,
            base,
            committed: last + 1,
            is_overtaken: true,
            is_expired: false,
            patch_limit: usize::MAX,
            has_tried: false,
        });
    }

    /// Tries to merge while all reads of content fail with `error`. Returns whether the merge succeeded.
    pub(super) fn merge_during_outage(&mut self, who: usize, error: Error) -> bool {
        let Node { member, away, .. } = &self.nodes[who];
        *self.blobs.outage.lock() = Some(error);
        let mut upload = Upload::new(member, away.as_ref().unwrap().branch.clone(), self.fs.clone(), ZoneIndex(0));
        let merged = upload.send_ahead().and_then(|()| merge::merge(&mut upload, &|_, _| false));
        *self.blobs.outage.lock() = None;
        merged.is_ok()
    }

    /// Erases the zone's record of what became of a member's changes in flight, as a proposal after a restart does.
    pub(super) fn erase_outcomes(&mut self, who: usize) {
        self.nodes[who].away.as_mut().unwrap().committed = 0;
    }

    /// Restarts a member's process.
    pub(super) fn crash(&mut self, who: usize) {
        self.trace.push(format!("{who} crashes"));
        let Node { member, away, .. } = &mut self.nodes[who];
        member.cache = Arc::new(BranchCache::new(CACHE_BYTES));
        let branch = OfflineBranch::open(member).unwrap();
        assert_eq!(branch.is_some(), away.is_some());
        if let Some((away, branch)) = away.as_mut().zip(branch) {
            away.branch = Arc::new(branch);
        }
    }

    /// Has the next patch of `who` overtaken by a script of `rival`, which is online. A merge must follow.
    pub(super) fn race(&mut self, who: usize, rival: usize, script: &str) {
        self.trace.push(format!("{rival}, during the merge: {script}"));
        let mut tree = self.tree.clone();
        let zone = self.nodes[rival].member.shared.clone();
        let commands = self.commands(&mut tree, &*zone, script);
        self.nodes[who].link.state.lock().rivals = commands;
        self.tree = tree;
        self.overtake_all_but(rival);
    }

    /// Tries to merge a member's changes. With a fault, it stays offline even if the merge succeeds, as after a crash.
    pub(super) fn merge(&mut self, who: usize, fault: Option<(Fault, usize)>) {
        self.trace.push(format!("{who} merges, fault: {fault:?}"));
        let Node { member, link, away, .. } = &mut self.nodes[who];
        let away = away.as_mut().unwrap();
        let link = link.clone();
        if !away.is_expired {
            assert_eq!(Tree::read(&self.fs, &*away.branch), away.tree, "the branch changed by itself");
        }
        away.branch.resolve_in_flight(|_, id| Ok(id < away.committed)).unwrap();
        away.has_tried = true;
        link.state.lock().fault = fault;
        let mut upload = Upload::new(member, away.branch.clone(), self.fs.clone(), ZoneIndex(0));
        let merged = upload.send_ahead().and_then(|()| merge::merge(&mut upload, &|_, _| false));
        let has_struck = link.state.lock().fault.take().is_none() && fault.is_some();
        link.commit_rivals();
        match &merged {
            Ok(merged) => assert!(matches!(merged, Merged::Done(_))),
            Err(error) => assert!(has_struck, "the merge failed: {error}"),
        }
        assert!(link.state.lock().patches <= away.patch_limit, "changes were applied twice");
        let before = self.tree.clone();
        self.observe(who);
        self.check_records(who, &before);
        let away = self.nodes[who].away.as_ref().unwrap();
        if merged.is_ok() && !away.is_overtaken && !away.is_expired {
            let zone = self.tree.without_program_inodes();
            let branch = away.tree.without_program_inodes();
            assert_eq!(zone, branch, "an unchanged zone did not become the branch");
        }
        if fault.is_none() {
            away.branch.remove().unwrap();
            self.nodes[who].away = None;
        }
    }

    /// Checks that the conflict copies that a merge has made have records.
    fn check_records(&self, who: usize, before: &Tree) {
        let records = self.conflicts();
        for path in self.tree.0.keys() {
            let (dir, name) = split(path);
            let has_name = |tree: &Tree| tree.0.keys().any(|other| split(other).1 == name);
            if name.contains(".conflict-") && !has_name(before) && !has_name(self.view(who)) {
                let copy = (self.tree.ino(dir), Some(name.trim_end_matches("-wal").as_bytes()));
                assert!(records.iter().any(|record| (record.dir, record.copy.as_deref()) == copy), "no record: {path}");
            }
        }
    }

    /// Commits the proposals of a member that were still in flight.
    pub(super) fn deliver(&mut self, who: usize) {
        let late = std::mem::take(&mut self.nodes[who].link.state.lock().late);
        for command in late {
            let result = self.nodes[who].link.commit(&command).map(drop);
            self.trace.push(format!("{who}'s late proposal arrives: {result:?}"));
            let before = self.tree.clone();
            self.observe(who);
            assert!(self.is_offline(who) || self.tree == before, "a patch was applied after the merge");
        }
    }

    /// Removes the oldest base.
    pub(super) fn expire(&mut self) {
        let Some(oldest) = read(&*self.zone, base::all).unwrap().into_iter().next() else { return };
        self.trace.push("the oldest base expires".into());
        self.nodes[0].member.expire(&oldest).unwrap();
        for away in self.nodes.iter_mut().filter_map(|node| node.away.as_mut()) {
            away.is_expired |= away.base == oldest.point.id;
            self.has_expired |= away.is_expired;
        }
    }

    /// Collects garbage, but leaves its content readable, as on a member that has not deleted it yet.
    pub(super) fn drop_records_of_garbage(&mut self) {
        let stored = self.blobs.stored.lock().clone();
        self.collect_garbage();
        *self.blobs.stored.lock() = stored;
    }

    /// Frees the orphans, the history and the content that the zone does not need.
    pub(super) fn collect_garbage(&mut self) {
        self.trace.push("garbage is collected".into());
        let zone = &*self.zone;
        zone.propose(&Command::Reap { inos: scan::orphans(zone, Ino(1), usize::MAX).unwrap(), budget: 4096 }).unwrap();
        visit_saved_values(zone, (None, SnapshotId(0)), &mut |values| {
            let unneeded = values.iter().filter(|value| value.needed_by.is_empty());
            let keys = unneeded.map(|value| Bytes::copy_from_slice(&value.key)).collect();
            zone.propose(&HistoryOp::Prune { keys }.into()).map(|_| ControlFlow::Continue(()))
        })
        .unwrap();
        for blob in scan::zone_blobs(zone).unwrap().into_keys() {
            let Some(len) = self.blobs.stored.lock().get(&blob).map(|bytes| bytes.len() as u64) else { continue };
            let _ = zone.propose(&Command::SealBlob { blob, len });
            let is_held = |away: &Away| away.branch.absence().recent_blobs.contains(&blob);
            let is_hosted = |node: &Node| {
                scan::find_blob(&*node.member.host, blob).unwrap().is_some() || node.away.as_ref().is_some_and(is_held)
            };
            if zone.propose(&Command::DropBlob { blob }).is_ok() && !self.nodes.iter().any(is_hosted) {
                self.blobs.stored.lock().remove(&blob);
            }
        }
    }

    /// Brings all members back, and checks that nothing is lost.
    pub(super) fn finish(&mut self) {
        for who in 0..self.nodes.len() {
            if self.is_offline(who) {
                self.merge(who, None);
            }
            self.deliver(who);
        }
        self.collect_garbage();
        self.observe(0);
        let present: BTreeSet<_> = self.tree.0.values().flat_map(|file| tokens(&file.data)).collect();
        let lost: Vec<_> = self.written.difference(&self.erased).filter(|token| !present.contains(*token)).collect();
        assert!(lost.is_empty(), "writes are lost: {lost:?}");
    }
}
