//! Checks what a zone's backups depend on, and records the findings from which their verdicts follow.

use std::collections::{BTreeMap, BTreeSet};

use nexus_content::integrity::StoredBlob;
use nexus_kernel::ports::object_store::KeyId;
use nexus_kernel::{BlobId, Error, ReadSet, Result, Zone, block_on};
use nexus_zone::cluster::store::records::{self, BACKUPS, Backup, DAMAGED, Generation, RETIRED, Single};

use super::super::history::{self, History};
use super::super::zone_store::ZoneStore;
use super::super::{access, verify};
use super::{newest, request};
use crate::volume::backup::chains::Depth;
use crate::volume::backup::flaw::Flaw;
use crate::volume::backup::preload::in_parallel;
use crate::volume::backup::retention::Retention;
use crate::volume::backup::verdict::{Findings, Loss, ONGOING, is_backup, is_inherited};
use crate::volume::health::Condition;

/// The keys that the store's objects may be encrypted with.
const KEYS: Single<BTreeSet<KeyId>> = Single::at("store/keys");

/// Checks the chains in the current store. If the newest is broken, says why, and has a full backup made.
pub(crate) fn check_chains(store: &ZoneStore, depth: Depth) -> Result<Option<String>> {
    let generation = store.setting()?.current.generation;
    let depth = if store.is_maintainer()? && check_keys(store, generation)? { Depth::AllChains } else { depth };
    let history = History::read(store, u64::MAX)?;
    let expected = history.expected(generation);
    let Some(&newest) = expected.kept.last() else { return Ok(None) };
    let checked = access::with_bucket(store, generation, |bucket| {
        store.checker.check(&bucket.backups, &expected, &history.findings, depth)
    })?;
    let mut findings = history.findings.clone();
    checked.update(&mut findings);
    if findings != history.findings {
        // Another member may have deleted backups whose expiry this one has not heard of.
        store.zone().read_barrier(ReadSet::Anything)?;
        history::update_findings(store, |findings, _| checked.update(findings))?;
    }
    let problem = findings.describe_newest(newest).filter(|_| findings.is_broken(newest));
    // While a key is rotated, members differ in theirs, and only the maintainer's counts.
    let needs_full = problem.is_some() || checked.has_old_key && store.is_maintainer()?;
    // Nothing is left to do if a new chain has begun during the check.
    if needs_full
        && History::read(store, u64::MAX)?.retention.backups.last().is_some_and(|last| last.chain_start <= newest)
    {
        if let Some(problem) = &problem {
            tracing::error!("zone {}: {problem}; making a full one", store.joined.name());
        }
        // No backup builds on one that was abandoned.
        while !store.try_commit(&BACKUPS.swap(store.read(records::last_backup)? + 1, None, Some(&Backup::Begun))?)? {}
        request(store)?;
    }
    Ok(problem)
}

/// If a key that a maintainer has had is gone, looks for the objects that need it, once. Returns whether it has looked.
fn check_keys(store: &ZoneStore, generation: Generation) -> Result<bool> {
    let bucket = access::connection(store, generation)?.ok_or_else(access::not_approved)?;
    let present = BTreeSet::from_iter(bucket.objects.key_ids());
    let mut checked = store.checked_keys.lock();
    if *checked == present {
        return Ok(false);
    }
    let recorded = store.read(|state| KEYS.get(state))?.unwrap_or_default();
    let is_any_gone = !recorded.is_subset(&present);
    let retired = retired_objects(store)?;
    let mut lacking = Vec::new();
    if is_any_gone {
        let mut objects = Vec::from_iter(retired.keys().copied());
        store.for_each_object(|id, _| objects.push(id))?;
        for (id, key) in objects.iter().zip(in_parallel(&objects, |id| block_on(bucket.objects.key_of(*id)))) {
            match key {
                Ok(key) => lacking.extend(key.filter(|key| !present.contains(key)).map(|_| *id)),
                Err(error) => drop(Flaw::of(error)?),
            }
        }
    }
    update(store, |findings, retention| {
        findings.losses.retain(|id, loss| loss.flaw != Flaw::LacksKey || is_backup(*id));
        for &id in &lacking {
            let last_backup = retired.get(&id).copied().unwrap_or(ONGOING);
            findings.set(id, Loss::of_content(retention, id, last_backup, Flaw::LacksKey));
        }
    })?;
    // A key stays on record while objects need it, so that a later check looks for them again.
    let needed = if lacking.is_empty() { present.clone() } else { &recorded | &present };
    if needed != recorded {
        store.update(&KEYS, |_| Ok(needed.clone()))?;
    }
    *checked = present;
    let has_unreadable_backups = history::findings(store)?.losses.values().any(|loss| loss.flaw == Flaw::LacksKey);
    Ok(is_any_gone || has_unreadable_backups)
}

/// Fails if the newest backup cannot be restored, or needs a key that is gone.
pub(crate) fn require_restorable(store: &ZoneStore) -> Result<()> {
    if history::findings(store)?.losses.is_empty() {
        return Ok(());
    }
    let history = History::read(store, u64::MAX)?;
    let problem = history.findings.describe_newest(history.newest(store.setting()?.current.generation));
    problem.map_or(Ok(()), |problem| Err(Error::Unavailable(problem)))
}

/// The objects in the current store that only backups may need, each with the last of those.
pub(crate) fn retired_objects(store: &ZoneStore) -> Result<BTreeMap<BlobId, u64>> {
    let generation = store.setting()?.current.generation;
    let mut retired = BTreeMap::new();
    RETIRED.for_each(store.zone(), |id, object| retired.extend([(BlobId(id), object.last_backup)]))?;
    retired.retain(|id, _| store.object(*id).is_ok_and(|object| object.generation == generation));
    Ok(retired)
}

/// Those objects, for a scrub.
pub(crate) fn retired_blobs(store: &ZoneStore) -> Result<Vec<StoredBlob>> {
    let blob = |id| Some(StoredBlob { id, len: store.object(id).ok()?.len, is_remote: true });
    Ok(retired_objects(store)?.into_keys().filter_map(blob).collect())
}

/// Compares the `retired` objects with a listing that is newer, and takes over the known damage of the live ones.
pub(crate) fn note_listing(
    store: &ZoneStore,
    retired: &BTreeMap<BlobId, u64>,
    is_listed: impl Fn(BlobId) -> bool,
) -> Result<()> {
    update(store, |findings, retention| {
        findings.note_listing(retention, retired.iter().map(|(id, last_backup)| (*id, *last_backup)), &is_listed);
    })?;
    note_live_damage(store)
}

/// Takes over the damage that members have recorded in the objects of the live files.
pub(crate) fn note_live_damage(store: &ZoneStore) -> Result<()> {
    let mut damaged = BTreeMap::new();
    DAMAGED.for_each(store.zone(), |id, ranges| damaged.extend([(BlobId(id), ranges)]))?;
    if damaged.is_empty() && history::findings(store)?.losses.is_empty() {
        return Ok(());
    }
    let retired = retired_objects(store)?;
    let mut last_backups = BTreeMap::new();
    for (id, ranges) in damaged.iter().filter(|(id, _)| !retired.contains_key(id)) {
        let is_live = verify::is_any_live(store, *id, ranges)?;
        last_backups.insert(*id, if is_live { ONGOING } else { newest(store)?.unwrap_or(0) });
    }
    update(store, |findings, retention| {
        for (&id, &last) in &last_backups {
            if let Some(found) = Loss::of_content(retention, id, ONGOING, Flaw::Damaged) {
                let loss = findings.losses.entry(id).or_insert(found);
                loss.last = if last == ONGOING { last } else { loss.last.min(last) };
            }
        }
        findings.losses.retain(|id, loss| match retired.get(id) {
            Some(last_backup) => {
                loss.last = loss.last.min(*last_backup);
                true
            }
            None if loss.flaw == Flaw::LacksKey && store.object(*id).is_ok() => true,
            None => {
                is_backup(*id) || last_backups.contains_key(id) || is_inherited(retention, *id) && loss.last != ONGOING
            }
        });
    })
}

/// Reads an object if it is retired, and records the result. Returns whether it is.
pub(crate) fn scrub_retired(store: &ZoneStore, id: BlobId) -> Result<bool> {
    let Some(retired) = store.read(|state| RETIRED.get(state, id.0))? else { return Ok(false) };
    let object = store.object(id)?;
    let flaw = match verify::download(store, object.generation, id, &object) {
        Ok(stored) if stored.damaged.is_empty() => None,
        Ok(stored) => Some(if stored.is_missing { Flaw::Missing } else { Flaw::Damaged }),
        Err(error) => Some(Flaw::of(error)?),
    };
    if flaw.is_some() || history::findings(store)?.losses.contains_key(&id) {
        update(store, |findings, retention| {
            findings.set(id, flaw.and_then(|flaw| Loss::of_content(retention, id, retired.last_backup, flaw)));
        })?;
    }
    Ok(true)
}

/// Changes the findings about content. Only a new backup tells them to other machines.
fn update(store: &ZoneStore, change: impl Fn(&mut Findings, &Retention)) -> Result<()> {
    if history::update_findings(store, change)? {
        request(store)?;
    }
    Ok(())
}

/// Describes what earlier backups have lost.
pub(crate) fn earlier_loss(store: &ZoneStore) -> Result<Option<String>> {
    if history::findings(store)?.losses.is_empty() {
        return Ok(None);
    }
    let history = History::read(store, u64::MAX)?;
    Ok(history.findings.describe_earlier(&history.retention))
}

/// What the findings mean for `status`.
pub(crate) fn conditions(store: &ZoneStore) -> Result<Vec<Condition>> {
    if history::findings(store)? == Findings::default() {
        return Ok(Vec::new());
    }
    let history = History::read(store, u64::MAX)?;
    let newest = history.newest(store.setting()?.current.generation);
    Ok(history.findings.conditions(&history.retention, newest, history::elapsed_ms(store)?))
}
