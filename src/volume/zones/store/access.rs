//! [`Access`]: this node's connections to a zone's stores, and whether they work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nexus_drivers::object_store::{Predecessor, TransformStore};
use nexus_errors::CodedResult;
use nexus_kernel::ports::object_store::{Observed, is_archived};
use nexus_kernel::{ContentStore, Error, Result};
use nexus_zone::cluster::store::records::{
    BACKUPS, Generation, MEMBERS, MemberAccess, RECOVERY_TOKEN, SETTING, Setting,
};
use parking_lot::Mutex;

use super::bucket::{Bucket, Claim};
use super::zone_store::ZoneStore;
use super::{approval, upload};
use crate::volume::backup::repository;
use crate::volume::backup::retention::UNKNOWN_IDS;

/// How often a store that works is checked.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often a store that fails is checked.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A check that fails sooner than this was refused, and has not timed out.
const REFUSAL_TIME: Duration = Duration::from_secs(2);

/// Why this node cannot use a store that it has approved.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    /// A restored or recovered zone has taken it over.
    Fenced,
    Failed(Error),
    /// A check has timed out. Uploads wait several times as long, so they go on until one of them fails.
    Slow(Error),
}

impl Problem {
    pub(super) fn to_error(&self) -> Error {
        match self {
            Problem::Fenced => Error::Unavailable("a restored or recovered copy of the zone has taken it over".into()),
            Problem::Failed(error) | Problem::Slow(error) => error.clone(),
        }
    }
}

/// The connections of one zone.
#[derive(Default)]
pub(crate) struct Access {
    /// `None` for a store that is not approved.
    buckets: Mutex<BTreeMap<Generation, Result<Option<Arc<Bucket>>>>>,
    problems: Mutex<BTreeMap<Generation, Problem>>,
    /// The error of a read that needed a key which only other members have.
    missing_key: Mutex<Option<Error>>,
    /// Locked during a check.
    last_check: Mutex<Option<Check>>,
    is_check_wanted: AtomicBool,
}

struct Check {
    ended: Instant,
    setting: Setting,
}

impl Access {
    pub(super) fn problem(&self, generation: Generation) -> Option<Problem> {
        self.problems.lock().get(&generation).cloned()
    }

    pub(super) fn missing_key(&self) -> Option<Error> {
        self.missing_key.lock().clone()
    }

    /// Takes note of a request's error. A store that is down is then avoided until a check passes.
    pub(super) fn note(&self, generation: Generation, error: &Error) {
        if matches!(error, Error::Unavailable(_)) && !is_archived(error) {
            let mut problems = self.problems.lock();
            if matches!(problems.get(&generation), None | Some(Problem::Slow(_))) {
                problems.insert(generation, Problem::Failed(error.clone()));
            }
        } else if TransformStore::is_missing_key(error) {
            *self.missing_key.lock() = Some(error.clone());
        }
    }

    /// Drops the connections, after the approvals have changed.
    pub(super) fn reset(&self) {
        let mut last_check = self.last_check.lock();
        self.buckets.lock().clear();
        self.problems.lock().clear();
        *self.missing_key.lock() = None;
        *last_check = None;
    }

    /// Whether no request but a check has failed since the last check that passed.
    fn takes_uploads(&self, generation: Generation) -> bool {
        matches!(self.problem(generation), None | Some(Problem::Slow(_)))
    }

    pub(super) fn request_check(&self) {
        self.is_check_wanted.store(true, Ordering::Relaxed);
    }

    /// Whether the next check must not wait for [`CHECK_INTERVAL`].
    pub(super) fn is_check_urgent(&self) -> bool {
        self.is_check_wanted.load(Ordering::Relaxed)
            || self.problems.lock().values().any(|problem| *problem != Problem::Fenced)
    }
}

/// Returns the connection to a store, if this node has approved it. Sends no request.
pub(super) fn connection(store: &ZoneStore, generation: Generation) -> Result<Option<Arc<Bucket>>> {
    let connect = || -> CodedResult<Option<Arc<Bucket>>> {
        let setting = store.setting()?;
        let Some(address) = setting.addresses().find(|address| address.generation == generation) else {
            return Ok(None);
        };
        let Some(location) = approval::Approvals::load(&store.resources, &store.joined)?.find(address) else {
            return Ok(None);
        };
        let claim = Claim::of(&store.joined, &setting.token);
        Ok(Some(Arc::new(Bucket::connect(&store.resources, &location, claim, None)?)))
    };
    let mut buckets = store.access.buckets.lock();
    buckets
        .entry(generation)
        .or_insert_with(|| connect().map_err(|error| Error::Unavailable(error.to_string())))
        .clone()
}

/// Sends requests to a store, and takes note if it is down.
pub(super) fn with_bucket<T>(
    store: &ZoneStore,
    generation: Generation,
    requests: impl FnOnce(&Bucket) -> Result<T>,
) -> Result<T> {
    let bucket = connection(store, generation)?.ok_or_else(not_approved)?;
    requests(&bucket).inspect_err(|error| store.access.note(generation, error))
}

/// What this node's requests to the current store have shown.
pub(super) fn observed(store: &ZoneStore) -> Result<Observed> {
    Ok(match connection(store, store.setting()?.current.generation) {
        Ok(Some(bucket)) => bucket.objects.observed(),
        Ok(None) | Err(_) => Observed::default(),
    })
}

pub(super) fn not_approved() -> Error {
    Error::Unavailable("this member has no access to the zone's store".into())
}

/// Whether this node can write to the current store, as far as it knows.
pub(super) fn is_usable(store: &ZoneStore) -> Result<bool> {
    if pending_token(store)?.is_some() {
        return Ok(false);
    }
    let current = store.setting()?.current.generation;
    Ok(store.access.takes_uploads(current) && matches!(connection(store, current), Ok(Some(_))))
}

/// Checks the stores, and tells the other members which of them this node can use.
pub(super) fn check(store: &ZoneStore) -> Result<()> {
    check_unless_within(store, Duration::ZERO)
}

/// Runs [`check`] if it is time, or the zone's setting has changed.
pub(super) fn check_if_due(store: &ZoneStore) -> Result<()> {
    check_unless_within(store, if store.access.is_check_urgent() { RETRY_INTERVAL } else { CHECK_INTERVAL })
}

fn check_unless_within(store: &ZoneStore, interval: Duration) -> Result<()> {
    let access = &store.access;
    let mut last = access.last_check.lock();
    finish_recovery(store)?;
    let setting = store.setting()?;
    if last.as_ref().is_some_and(|last| last.setting == setting && last.ended.elapsed() < interval) {
        return Ok(());
    }
    access.is_check_wanted.store(false, Ordering::Relaxed);
    if let Err(error) = approval::follow_move(store, &setting) {
        tracing::debug!("zone {}: this member cannot use the new store: {error}", store.joined.name());
    }
    let claim = Claim::of(&store.joined, &setting.token);
    let is_used = |generation: &Generation| setting.addresses().any(|address| address.generation == *generation);
    access.buckets.lock().retain(|generation, bucket| {
        is_used(generation) && matches!(bucket, Ok(Some(bucket)) if bucket.claim == claim)
    });
    let mut generations = Vec::new();
    let mut problems = BTreeMap::new();
    let member = store.joined.member().0;
    let published = store.read(|state| MEMBERS.get(state, member))?;
    for generation in setting.addresses().map(|address| address.generation) {
        let began = Instant::now();
        match check_one(store, &setting, generation) {
            Ok(true) => generations.push(generation),
            Ok(false) => {}
            // Waiting writes fail once no member can use the store, so a slow reply must not withdraw the access.
            Err(Problem::Failed(error))
                if began.elapsed() >= REFUSAL_TIME
                    && generation == setting.current.generation
                    && access.takes_uploads(generation)
                    && published.as_ref().is_some_and(|old| old.generations.contains(&generation)) =>
            {
                generations.push(generation);
                problems.insert(generation, Problem::Slow(error));
            }
            Err(problem) => drop(problems.insert(generation, problem)),
        }
    }
    *access.problems.lock() = problems;
    // The size of some file systems changes with their use.
    let disk_bytes = store.resources.content.space()?.total;
    let earlier_size =
        published.as_ref().map(|old| old.disk_bytes).filter(|old| old.abs_diff(disk_bytes) < disk_bytes / 8);
    let record = MemberAccess { generations, disk_bytes: earlier_size.unwrap_or(disk_bytes) };
    *last = None;
    if published.as_ref() == Some(&record)
        || store.try_commit(&MEMBERS.swap(member, published.as_ref(), Some(&record))?)?
    {
        *last = Some(Check { ended: Instant::now(), setting });
    }
    Ok(())
}

/// The token of a recovery that the setting does not have yet.
fn pending_token(store: &ZoneStore) -> Result<Option<String>> {
    let current = store.setting()?.token;
    Ok(store.read(|state| RECOVERY_TOKEN.get(state))?.filter(|token| *token != current))
}

/// Gives up the object ids and the token that the members lost in a recovery may use. Any member can do so, at any time.
fn finish_recovery(store: &ZoneStore) -> Result<()> {
    let Some(token) = pending_token(store)? else { return Ok(()) };
    // The token comes last, so that both steps are repeated after a crash.
    upload::fence(store, UNKNOWN_IDS)?;
    store.update(&SETTING, |old| {
        let mut setting = old.ok_or(Error::NoStore)?;
        if setting.token != token {
            setting.revoked_tokens.push(std::mem::replace(&mut setting.token, token.clone()));
        }
        Ok(setting)
    })?;
    Ok(())
}

/// Puts back a lost claim if the store's newest backup is this zone's own. That rules out a wrong or emptied bucket, and one
/// that a restored copy has taken over.
fn put_back_claim(store: &ZoneStore, bucket: &Bucket) -> Result<()> {
    if bucket.ownership.owner()?.is_none()
        && let Some(newest) = repository::numbers(&*bucket.unclaimed)?.last()
        && store.read(|state| BACKUPS.get(state, *newest))?.is_some()
        && bucket.ownership.take(Predecessor::Nobody)?
    {
        tracing::warn!("zone {}: its store had lost the object NEXUS, which has been put back", store.joined.name());
    }
    Ok(())
}

/// Returns whether the store is approved.
fn check_one(store: &ZoneStore, setting: &Setting, generation: Generation) -> std::result::Result<bool, Problem> {
    let Some(bucket) = connection(store, generation).map_err(Problem::Failed)? else { return Ok(false) };
    if matches!(store.access.problem(generation), Some(Problem::Failed(_))) {
        put_back_claim(store, &bucket).map_err(Problem::Failed)?;
    }
    if !bucket.ownership.take(Predecessor::Tokens(setting.revoked_tokens.clone())).map_err(Problem::Failed)? {
        return Err(Problem::Fenced);
    }
    // A bucket that is full still serves its claim.
    if generation == setting.current.generation && store.access.problem(generation).is_some() {
        bucket.ownership.try_write(&format!("{:016x}", store.joined.member().0)).map_err(Problem::Failed)?;
    }
    Ok(true)
}
