//! Checks what a volume's backups depend on, and records the findings from which their verdicts follow.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;

use nexus_content::checksum_transfer;
use nexus_content::integrity::Integrity;
use nexus_kernel::ports::object_store::KeyId;
use nexus_kernel::util::state_file;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, ContentStore, Error, Result, StoreId, Zone, block_on};
use serde::{Deserialize, Serialize};

use super::history::History;
use super::{Backups, OUTDATED_COPY, TAKEN_OVER, is_outdated};
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::REQUEST_TIMEOUT;
use crate::volume::backup::chains::Depth;
use crate::volume::backup::flaw::Flaw;
use crate::volume::backup::index::{decode_hashed, encode_hashed};
use crate::volume::backup::preload::in_parallel;
use crate::volume::backup::verdict::{Findings, Loss, ONGOING, is_backup, is_inherited};
use crate::volume::data_dir::Layout;
use crate::volume::health::Condition;

/// The file with the [`Findings`].
pub(super) const FILE: &str = "backup.findings";
/// The file with the keys that objects may be encrypted with.
const KEYS_FILE: &str = "backup.keys";

/// A key of one of the volume's stores.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct StoreKey {
    store: StoreId,
    key: KeyId,
}

/// Reads the findings of earlier mounts. If they are lost, checks find the same again.
pub(super) fn load_findings(data: &Path) -> Findings {
    let mut findings: Findings = state_file::read(&data.join(FILE), decode_hashed).ok().flatten().unwrap_or_default();
    // This mount may have other keys.
    findings.losses.retain(|_, loss| loss.flaw != Flaw::LacksKey);
    findings
}

pub(crate) fn save_findings(data: &Path, findings: &Findings) -> Result<()> {
    write_atomically(&data.join(FILE), &encode_hashed(findings)?)
}

impl Backups {
    /// Checks that the store is still this volume's, and has what the backups need. If the newest one is broken, the next is
    /// a full one.
    pub(crate) fn check(&self, depth: Depth) -> Result<()> {
        self.check_claim()?;
        if !self.is_newest.load(Ordering::Relaxed) || !self.history.lock().is_current {
            let _chain = self.lock_chain(&Stop::after(REQUEST_TIMEOUT))?;
            self.compare_with_store()?;
        }
        self.check_chains(depth)?;
        self.check_removed_keys()?;
        self.note_live_damage()
    }

    pub(super) fn check_claim(&self) -> Result<()> {
        if self.parts.store.client.was_taken_from(&Layout::of(&self.parts.dir).claim_of(self.store_id()))? {
            return Err(Error::Unavailable(format!("its store {TAKEN_OVER}")));
        }
        Ok(())
    }

    /// Makes sure that the store has no backup which the history lacks. The chain must be locked.
    pub(super) fn compare_with_store(&self) -> Result<()> {
        if !self.is_newest.load(Ordering::Relaxed) {
            // The store was unreachable or taken over when the volume was opened.
            self.check_claim()?;
            if is_outdated(&self.parts.dir, &self.parts.repository.numbers()?)? {
                self.is_outdated.store(true, Ordering::Relaxed);
                return Err(Error::Unavailable(OUTDATED_COPY.to_owned()));
            }
            self.is_newest.store(true, Ordering::Relaxed);
        }
        if self.history.lock().is_current { Ok(()) } else { self.catch_up(self.read_clock()) }
    }

    pub(super) fn check_chains(&self, depth: Depth) -> Result<()> {
        let (expected, known) = {
            let history = self.history.lock();
            (history.expected(), history.findings.clone())
        };
        let checked = self.checker.check(&self.parts.repository, &expected, &known, depth)?;
        self.update_findings(|history| {
            checked.update(&mut history.findings);
            // The saved chain may end with a backup that is gone without a trace in the history.
            let lacks_newest = history.head < self.last_stored.load(Ordering::SeqCst);
            history.findings.tidy(&history.retention);
            self.is_damaged.fetch_or(lacks_newest || history.findings.is_broken(history.head), Ordering::Relaxed);
            // A full backup during the check has the current key.
            let is_same_chain = expected.kept.last().is_some_and(|last| *last >= history.chain_start());
            self.has_old_key.fetch_or(checked.has_old_key && is_same_chain, Ordering::Relaxed);
        });
        *self.checked.lock() = Some(self.clock.correct(self.root.now()));
        Ok(())
    }

    /// Looks in the stores' listings for the content that only earlier backups need.
    pub(crate) fn check_retired_content(&self) -> Result<()> {
        let mut retired = self.history.lock().retired.clone();
        retired.retain(|_, object| object.len > 0);
        let mut stored = BTreeSet::new();
        if retired.range(..=BlobId::BEFORE_CONTENT).next().is_some() {
            stored.extend(self.parts.repository.copies()?.into_iter().map(BlobId));
        }
        if retired.range(BlobId::BEFORE_CONTENT..).next().is_some() {
            stored.extend(self.content.stored_blobs()?.into_keys());
        }
        self.update_findings(|history| {
            let retired = retired.iter().map(|(id, object)| (*id, object.last_backup));
            history.findings.note_listing(&history.retention, retired, |id| stored.contains(&id));
        });
        Ok(())
    }

    /// Takes over what reads and scrubs have found in the blobs of the live files. It sends no request.
    pub(super) fn note_live_damage(&self) -> Result<()> {
        let integrity = Integrity::new(self.content.clone(), self.users.clone());
        let missing = self.content.missing().into_iter().map(|id| (id, Flaw::Missing));
        let mut flawed =
            BTreeMap::from_iter(integrity.damaged_blobs().into_iter().map(|id| (id, Flaw::Damaged)).chain(missing));
        flawed.retain(|id, _| integrity.is_remote(*id));
        let mut live = BTreeSet::new();
        for id in flawed.keys() {
            if !integrity.live(*id, &self.content.damaged_ranges(*id).into_iter().collect())?.all().is_empty() {
                live.insert(*id);
            }
        }
        if flawed.is_empty() && self.history.lock().findings.losses.is_empty() {
            return Ok(());
        }
        let dead = self.content.retained();
        self.update_findings(|History { findings, retention, retired, head, .. }| {
            for (id, flaw) in flawed.iter().filter(|(id, _)| !retired.contains_key(id)) {
                let Some(found) = Loss::of_content(retention, *id, ONGOING, *flaw) else { continue };
                let loss = findings.losses.entry(*id).or_insert(found);
                // Once no file uses the damaged bytes, later backups are not affected.
                loss.last = if live.contains(id) { ONGOING } else { loss.last.min(*head) };
            }
            findings.losses.retain(|id, loss| match retired.get(id) {
                // A retired object affects no backup after the last one that needs it.
                Some(object) => {
                    loss.last =
                        loss.last.min(retention.last_to_need(*id, object.last_backup).map_or(0, |kept| kept.number));
                    true
                }
                // The live files say nothing about backups, copies and what a previous owner has found. Such a loss
                // stays while a kept backup is old enough to be affected.
                None if *id <= BlobId::BEFORE_CONTENT || is_inherited(retention, *id) && loss.last != ONGOING => {
                    retention.backups.first().is_some_and(|oldest| oldest.number <= loss.last)
                }
                None if loss.flaw == Flaw::LacksKey => checksum_transfer::blob_len(&self.content, *id).is_ok(),
                None => flawed.contains_key(id) || dead.contains(id),
            });
        });
        Ok(())
    }

    /// If a key of an earlier mount is gone, looks for objects that need it. That takes two requests for each, once.
    fn check_removed_keys(&self) -> Result<()> {
        let mut is_done = self.are_keys_checked.lock();
        let stores = self.content.remote_stores();
        let mut present = BTreeSet::new();
        for (store, objects) in &stores {
            present.extend(objects.key_ids().into_iter().map(|key| StoreKey { store: *store, key }));
        }
        let path = self.parts.dir.join(KEYS_FILE);
        let recorded: BTreeSet<StoreKey> = state_file::read(&path, decode_hashed).ok().flatten().unwrap_or_default();
        let mut removed = &recorded - &present;
        removed.retain(|key| stores.contains_key(&key.store));
        if !removed.is_empty() && !*is_done {
            self.check_chains(Depth::AllChains)?;
            let mut objects = checksum_transfer::all_blobs(&self.content)?;
            objects.extend(self.parts.repository.copies()?.into_iter().map(BlobId));
            let lacks_key = |id: &BlobId| {
                let store = if *id <= BlobId::BEFORE_CONTENT { self.store_id() } else { id.store() };
                let Some(objects) = stores.get(&store).filter(|_| removed.iter().any(|key| key.store == store)) else {
                    return Ok(false);
                };
                match block_on(objects.key_of(*id)) {
                    Ok(key) => Ok(key.is_some_and(|key| !present.contains(&StoreKey { store, key }))),
                    Err(error) => Flaw::of(error).map(|_| false),
                }
            };
            let lacking = in_parallel(&objects, lacks_key).into_iter().collect::<Result<Vec<_>>>()?;
            self.update_findings(|History { findings, retention, retired, .. }| {
                for (id, _) in objects.iter().zip(lacking).filter(|(_, lacks_key)| *lacks_key) {
                    let last_backup = retired.get(id).map_or(ONGOING, |object| object.last_backup);
                    findings.set(*id, Loss::of_content(retention, *id, last_backup, Flaw::LacksKey));
                }
            });
        }
        *is_done = true;
        // The removed keys stay on record while objects need them, because the next mount drops these losses and has to
        // find them again.
        if self.history.lock().findings.losses.values().any(|loss| loss.flaw == Flaw::LacksKey) {
            present.extend(removed);
        }
        if present == recorded { Ok(()) } else { write_atomically(&path, &encode_hashed(&present)?) }
    }

    /// Changes the findings. If that changes any verdict on content, a backup is due, which tells other machines.
    pub(super) fn update_findings(&self, change: impl FnOnce(&mut History)) {
        let mut guard = self.history.lock();
        let history = &mut *guard;
        let before = history.findings.clone();
        change(history);
        history.findings.tidy(&history.retention);
        if history.findings == before {
            return;
        }
        // Any machine can see for itself that a backup is missing.
        let told = |findings: &Findings| {
            let unlisted = findings.losses.iter().filter(|(id, loss)| !is_backup(**id) || loss.flaw != Flaw::Missing);
            let is_relevant =
                |loss: &Loss| history.retention.backups.first().is_some_and(|oldest| oldest.number <= loss.last);
            Vec::from_iter(unlisted.filter(|(_, loss)| is_relevant(loss)).map(|(id, loss)| (*id, loss.last == ONGOING)))
        };
        self.has_news.fetch_or(told(&history.findings) != told(&before), Ordering::Relaxed);
        self.save_findings(&history.findings);
    }

    pub(super) fn save_findings(&self, findings: &Findings) {
        if let Err(error) = save_findings(&self.parts.dir, findings) {
            tracing::warn!("cannot save what is known of the backups' damage: {error}");
        }
    }

    /// Says why the newest backup cannot be restored.
    pub(crate) fn newest_loss(&self) -> Option<String> {
        let history = self.history.lock();
        history.findings.describe_newest(history.head)
    }

    /// Describes what earlier backups have lost.
    pub(crate) fn earlier_loss(&self) -> Option<String> {
        let history = self.history.lock();
        history.findings.describe_earlier(&history.retention)
    }

    /// What the findings mean for `status`.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let history = self.history.lock();
        history.findings.conditions(&history.retention, history.head, self.elapsed_ms())
    }
}
