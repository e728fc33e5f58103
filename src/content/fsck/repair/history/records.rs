//! Removes the history records that cannot be decoded, and rebuilds those that follow from the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use nexus_kernel::model::history_keys::{
    self, BRANCH, CHANGE, HEAD, NAME, OVERLAY, QUOTA, SAVED, SCHEDULE, SNAPSHOT, SNAPSHOT_HOME, SNAPSHOT_NAME,
};
use nexus_kernel::model::{
    self, Branch, BranchParent, BranchRole, Dentry, HistoryHead, Hold, NameIndex, Schedule, Snapshot, SnapshotKind,
    keys,
};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::history::BranchView;
use nexus_kernel::util::cold::ColdCollect;
use nexus_kernel::{BranchId, Ino, Result, SnapshotId, Table};

use super::HistoryRepair;
use super::draft::Records;
use crate::fsck::history::{Nothing, parse_branch, parse_snapshot, validate_overlay, validate_saved};
use crate::fsck::holders::{branch_title, scan_prefix};
use crate::fsck::quotas;

impl HistoryRepair<'_> {
    /// The branches whose records can be decoded.
    pub(super) fn branches(&self) -> Result<BTreeMap<BranchId, Branch>> {
        let records = self.draft.records(None, BRANCH)?;
        Ok(records.iter().filter_map(|(key, value)| parse_branch(key, value)).map(|found| (found.id, found)).collect())
    }

    /// The snapshots of the zone or a branch whose records can be decoded, oldest first.
    pub(super) fn snapshots(&self, of: Option<BranchId>) -> Result<Vec<Snapshot>> {
        Ok(self.draft.records(of, SNAPSHOT)?.iter().filter_map(|(key, value)| parse_snapshot(key, value)).collect())
    }

    pub(super) fn put_branch(&mut self, branch: &Branch) -> Result<()> {
        self.draft.set(None, (Table::Sys, history_keys::key(BRANCH, &[branch.id.0]), Some(model::encode(branch)?)));
        Ok(())
    }

    fn put_snapshot(&mut self, of: Option<BranchId>, snapshot: &Snapshot) -> Result<()> {
        let key = history_keys::key(SNAPSHOT, &[snapshot.point.id.0]);
        self.draft.set(of, (Table::Sys, key, Some(model::encode(snapshot)?)));
        Ok(())
    }

    /// Recreates the lost records of branches from their holds, and those of their bases and holds from the branches.
    /// Starts at the zone, and descends through the branches.
    pub(super) fn reconnect(&mut self, of: Option<BranchId>, depth: u32) -> Result<()> {
        let (parent, snapshots) = (of.map_or(BranchParent::Host, BranchParent::Branch), self.snapshots(of)?);
        let known = self.branches()?;
        for (base, hold) in snapshots.iter().flat_map(|base| base.holds.iter().map(move |hold| (base, hold))) {
            if hold.host == self.zone && !known.contains_key(&hold.branch) && self.draft.has_overlay(hold.branch)? {
                let (id, name, role) = (hold.branch, format!("recovered-{:016x}", hold.branch.0), BranchRole::Working);
                self.messages.push(format!("the record of a branch is lost; recreated it as {}", branch_title(&name)));
                let (created, base) = (base.created, base.point);
                self.put_branch(&Branch { id, name, role, parent, base, depth, created, mount_point: None })?;
            }
        }
        let mut snapshots: BTreeMap<_, _> = snapshots.into_iter().map(|found| (found.point.id, found)).cold_collect();
        let mut names = BTreeSet::new();
        for branch in self.branches()?.into_values().filter(|branch| branch.role != BranchRole::Removed) {
            let is_duplicate = branch.role == BranchRole::Working && !names.insert(branch.name.clone());
            if branch.parent != parent {
                continue;
            }
            let (title, hold) = (branch_title(&branch.name), Hold { host: self.zone, branch: branch.id });
            if branch.depth != depth || is_duplicate {
                let name = if is_duplicate { format!("recovered-{:016x}", branch.id.0) } else { branch.name.clone() };
                self.messages.push(format!("{title}: set its depth to {depth} and its name to {name:?}"));
                self.put_branch(&Branch { name, depth, ..branch.clone() })?;
            }
            if branch.role != BranchRole::Working {
                continue;
            }
            let base = snapshots.entry(branch.base.id).or_insert_with(|| {
                self.messages.push(format!(
                    "{title}: recreated the lost record of the snapshot that it started from, as a hidden one; files that \
                     the branch has not changed may show later changes"
                ));
                let (name, kind) = (format!("internal-{:016x}", branch.id.0), SnapshotKind::Internal);
                let (point, home, created) = (branch.base, branch.base.top, branch.created);
                Snapshot { point, name, kind, home, path: Vec::new(), created, expires: None, holds: Vec::new() }
            });
            if !base.holds.contains(&hold) {
                self.messages.push(format!("{title}: restored its hold on the snapshot that it started from"));
                base.holds.push(hold);
                self.put_snapshot(of, base)?;
            }
            self.reconnect(Some(branch.id), depth + 1)?;
        }
        Ok(())
    }

    /// Removes unreadable branches, and the overlay records that are unreadable or have no branch.
    pub(super) fn remove_unreadable(&mut self) -> Result<()> {
        let (branches, mut found) = (self.branches()?, Vec::new());
        for kind in [BRANCH, OVERLAY] {
            scan_prefix(&self.draft, &[kind], |key, value| {
                let id = history_keys::numbers(key).map_or(BranchId(0), |[id]| BranchId(id));
                let text = match (kind, branches.get(&id)) {
                    (BRANCH, _) if parse_branch(key, value).is_some() => return Ok(()),
                    (OVERLAY, Some(_)) if validate_overlay(key, value).is_ok() => return Ok(()),
                    (OVERLAY, Some(branch)) => format!("{}: removed unreadable changes", branch_title(&branch.name)),
                    _ => {
                        format!("branch {:016x}: dropped, as its record and base are unknown", id.0)
                    }
                };
                found.push((Key::from(key), text));
                Ok(())
            })?;
        }
        found.iter().for_each(|(key, _)| self.draft.set(None, (Table::Sys, key.clone(), None)));
        self.messages.extend(found.into_iter().map(|(_, text)| text).cold_collect::<BTreeSet<_>>());
        Ok(())
    }

    /// Rebuilds the bookkeeping of the zone and of each branch. `report` is unset when the caller's own changes are the
    /// cause.
    pub(super) fn rebuild_all(&mut self, report: bool) -> Result<()> {
        let branches = self.branches()?;
        let mut messages = self.rebuild(None, !branches.is_empty())?;
        for branch in branches.values().filter(|branch| branch.role != BranchRole::Removed) {
            let own = self.rebuild(Some(branch.id), true)?;
            messages.extend(own.into_iter().map(|text| format!("{}: {text}", branch_title(&branch.name))));
        }
        self.messages.extend(messages.into_iter().filter(|_| report));
        Ok(())
    }

    /// Corrects the quotas of the zone and of each branch, once their files are repaired.
    pub(super) fn recount_quotas(&mut self) -> Result<()> {
        let mut all = vec![(None, String::new(), quotas::corrections(&self.draft)?)];
        for branch in self.branches()?.values().filter(|branch| branch.role == BranchRole::Working) {
            let state = BranchView { host: &self.draft, id: branch.id, base: &Nothing };
            all.push((Some(branch.id), branch_title(&branch.name) + ": ", quotas::corrections(&state)?));
        }
        for (of, prefix, corrections) in all {
            for (text, write) in corrections {
                self.messages
                    .push(format!("{prefix}{text}; {} it", if write.2.is_some() { "corrected" } else { "removed" }));
                self.draft.set(of, write);
            }
        }
        Ok(())
    }

    fn rebuild(&mut self, of: Option<BranchId>, needs_head: bool) -> Result<Vec<String>> {
        let (mut messages, mut wanted) = (Vec::new(), BTreeMap::<u8, Records>::new());
        let mut keep =
            |key: Key, value: Bytes| wanted.entry(key.first().copied().unwrap_or(0)).or_default().insert(key, value);
        let old_head = self.draft.record(of, &[HEAD])?;
        let head = old_head.as_ref().and_then(|head| model::decode::<HistoryHead>("head", head).ok());
        let mut head = HistoryHead { snapshots: 0, is_branch: of.is_some(), ..head.unwrap_or_default() };
        let (mut names, mut ids) = (BTreeSet::new(), BTreeSet::new());
        for mut snapshot in self.snapshots(of)? {
            let id = snapshot.point.id;
            if !names.insert(snapshot.name.clone()) {
                snapshot.name = format!("recovered-{}", id.0);
            }
            ids.insert(model::encode(&id)?);
            keep(history_keys::key(SNAPSHOT, &[id.0]), model::encode(&snapshot)?);
            keep(history_keys::snapshot_name(snapshot.name.as_bytes()), model::encode(&id)?);
            if snapshot.kind != SnapshotKind::Internal {
                keep(history_keys::key(SNAPSHOT_HOME, &[snapshot.home.0, id.0]), Bytes::new());
            }
            (head.epoch, head.snapshots) = (head.epoch.max(id), head.snapshots + 1);
            head.first_new_ino = head.first_new_ino.max(snapshot.point.usage.next_ino);
        }
        for (key, id) in self.draft.records(of, SNAPSHOT_NAME)? {
            let name = String::from_utf8_lossy(key.get(1..).unwrap_or_default());
            if !ids.contains(&id) && !names.contains(&*name) {
                messages.push(format!("snapshot {name:?}: dropped, as its record is lost"));
            }
        }
        for (key, value) in self.draft.records(of, SCHEDULE)? {
            if key.len() == 9 && Schedule::decode(&value).is_ok_and(|(found, _)| found.every_secs > 0) {
                keep(key, value);
            }
        }
        for (saved, record) in self.draft.records(of, SAVED)? {
            let Ok((table, key, epoch)) = validate_saved(&saved, &record) else {
                let epoch = history_keys::parse_saved(&saved).map_or(SnapshotId(0), |(_, _, epoch)| epoch);
                messages.push(format!("a value saved for snapshot {} is unreadable, so it shows a later one", epoch.0));
                continue;
            };
            head.epoch = head.epoch.max(epoch);
            history_keys::change(table, key, epoch).map(|change| keep(change, Bytes::new()));
            keep(saved.clone(), record);
        }
        let has_quotas = !self.draft.records(of, QUOTA)?.is_empty();
        if of.is_some() || has_quotas || head.snapshots > 0 && head.names == NameIndex::Off {
            head.names = NameIndex::Complete;
        }
        if needs_head || has_quotas || old_head.is_some() || !wanted.is_empty() {
            wanted.entry(HEAD).or_default().insert(Key::from([HEAD]), model::encode(&head)?);
        }
        let mut kinds = vec![
            (HEAD, "history head"),
            (SNAPSHOT, "snapshots"),
            (SNAPSHOT_NAME, "names of snapshots"),
            (SNAPSHOT_HOME, ".snapshots directories"),
            (SCHEDULE, "schedules"),
            (SAVED, "saved values"),
            (CHANGE, "lists of changes"),
        ];
        if of.is_none() {
            wanted.insert(NAME, self.name_index(head.names)?);
            kinds.push((NAME, "name index"));
        }
        for (kind, what) in kinds {
            match self.draft.replace(of, kind, wanted.remove(&kind).unwrap_or_default())? {
                0 => {}
                count => messages.push(format!("corrected {count} records of the {what}")),
            }
        }
        Ok(messages)
    }

    /// Returns the records that the zone's name index must have, and the correct ones that it has early.
    fn name_index(&self, index: NameIndex) -> Result<Records> {
        let (mut found, end) = (Records::new(), keys::ino(Ino(u64::MAX)));
        if index == NameIndex::Off {
            return Ok(found);
        }
        self.draft.try_scan(Table::Dentry, &[], &end, &mut |key, value| {
            let ((parent, position), entry) = (keys::parse_pair(key)?, model::decode::<Dentry>("dentry", value)?);
            let key = history_keys::key(NAME, &[entry.ino.0, parent, position]);
            let is_ahead = matches!(index, NameIndex::Building(dir, next) if (parent, position) >= (dir.0, next));
            if !is_ahead || self.draft.get(Table::Sys, &key)?.is_some() {
                found.insert(key, entry.name);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }
}
