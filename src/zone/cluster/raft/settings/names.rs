//! [`NameMap`]: maps owners between members by user and group name.
//!
//! The zone records a name for each id that it stores. A record is written before the first file that uses it, and
//! never changes. Two members may record one name under two ids, which then mean the same.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, Acl, Inode, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT, keys};
use nexus_kernel::ports::owners::{IdKind, IdMap, id_kind};
use nexus_kernel::{Command, Error, MetaRead, Result, Table};
use quick_cache::sync::Cache;

use super::accounts;
use crate::cluster::raft::proposal::queue::ProposalQueue;
use crate::cluster::raft::state::replica::Replica;
use crate::cluster::raft::state::settings::{ZoneIds, ZoneSettings};

/// How long a translation is cached, since local accounts can change.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The most translations that are cached in each direction.
const CACHE_ENTRIES: usize = 4096;
/// The first id for a name whose local id is taken in the zone.
const FIRST_SPARE_ID: u32 = 1 << 30;
/// How often recording a name is tried while other members take the chosen id.
const RECORD_ATTEMPTS: usize = 16;

type Translations<T> = Cache<(IdKind, u32), (Instant, T)>;

/// The [`IdMap`] of a zone with [`ZoneIds::Names`].
pub(crate) struct NameMap {
    replica: Arc<Replica>,
    proposals: Arc<ProposalQueue>,
    local: Translations<Option<u32>>,
    stored: Translations<u32>,
}

impl NameMap {
    /// Creates the map of a zone.
    pub(crate) fn new(replica: Arc<Replica>, proposals: Arc<ProposalQueue>) -> NameMap {
        NameMap { replica, proposals, local: Cache::new(CACHE_ENTRIES), stored: Cache::new(CACHE_ENTRIES) }
    }

    /// Records a name for each id in the zone's files, which were copied from `source` with their ids.
    pub(super) fn name_imported(&self, source: &dyn MetaRead) -> Result<()> {
        let has_names = ZoneSettings::read(source)?.ids == ZoneIds::Names;
        for (kind, id) in self.ids_in_use()? {
            let value = match has_names {
                true => source.get(Table::Sys, &keys::sys(&key(kind, id)))?.map(|name| name.to_vec()),
                false => Some(accounts::name_of(kind, id)?.into_bytes()),
            };
            self.proposals.commit(&Command::SetSys { key: key(kind, id), value })?;
        }
        Ok(())
    }

    fn ids_in_use(&self) -> Result<HashSet<(IdKind, u32)>> {
        let mut ids = HashSet::new();
        self.replica.state().read(&mut |state| {
            state.try_scan(Table::Inode, &[], &[0xff; 9], &mut |_, value| {
                let inode: Inode = model::decode("inode", value)?;
                ids.extend([(IdKind::User, inode.uid), (IdKind::Group, inode.gid)]);
                Ok(ControlFlow::Continue(()))
            })?;
            state.try_scan(Table::Xattr, &[], &[0xff; 9], &mut |key, value| {
                if [XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT].contains(&keys::parse_xattr_name(key)?)
                    && let Some(acl) = Acl::parse(value)?
                {
                    ids.extend(acl.entries().iter().filter_map(|entry| Some((id_kind(entry)?, entry.id))));
                }
                Ok(ControlFlow::Continue(()))
            })
        })?;
        Ok(ids)
    }

    /// The recorded name of each id of one kind.
    fn records(&self, kind: IdKind) -> Result<HashMap<u32, Vec<u8>>> {
        let (start, mut records) = (prefix(kind), HashMap::new());
        // `:` follows the digits.
        let end = format!("{start}:");
        self.replica.state().read(&mut |state| {
            state.scan(Table::Sys, &keys::sys(start), &keys::sys(&end), &mut |key, name| {
                let digits = key.strip_prefix(start.as_bytes()).and_then(|digits| std::str::from_utf8(digits).ok());
                records.extend(digits.and_then(|digits| digits.parse::<u32>().ok()).map(|id| (id, name.to_vec())));
                ControlFlow::Continue(())
            })
        })?;
        Ok(records)
    }

    fn resolve(&self, kind: IdKind, stored: u32) -> Result<Option<u32>> {
        let name = self.replica.state().fetch(Table::Sys, &keys::sys(&key(kind, stored)))?.ok_or(Error::NotFound)?;
        std::str::from_utf8(&name).map_or(Ok(None), |name| accounts::id_of(kind, name))
    }

    /// Returns the id that the zone has for the name of `local`, and records one if there is none.
    fn find_or_record(&self, kind: IdKind, local: u32) -> Result<u32> {
        let name = accounts::name_of(kind, local)?.into_bytes();
        for _ in 0..RECORD_ATTEMPTS {
            let records = self.records(kind)?;
            let known: BTreeSet<u32> = records.iter().filter(|(_, other)| **other == name).map(|(id, _)| *id).collect();
            if let Some(id) = known.first() {
                return Ok(*id);
            }
            let mut candidates = std::iter::once(local).chain(FIRST_SPARE_ID..u32::MAX);
            let id = candidates.find(|id| !records.contains_key(id)).ok_or(Error::NoSpace)?;
            let record = Command::CompareSys { key: key(kind, id), expect: None, value: Some(name.clone()) };
            match self.proposals.commit(&record) {
                Err(Error::Conflict) => {}
                recorded => return recorded.map(|_| id),
            }
        }
        Err(Error::Unavailable("cannot record a user or group name while other members add theirs: try again".into()))
    }
}

impl IdMap for NameMap {
    fn to_local(&self, kind: IdKind, stored: u32) -> Option<u32> {
        cached(&self.local, (kind, stored), || self.resolve(kind, stored)).unwrap_or_else(|error| {
            tracing::debug!("cannot translate id {stored} of a zone: {error}");
            None
        })
    }

    fn to_stored(&self, kind: IdKind, local: u32) -> Result<u32> {
        cached(&self.stored, (kind, local), || self.find_or_record(kind, local))
    }
}

fn cached<T: Copy>(cache: &Translations<T>, id: (IdKind, u32), translate: impl FnOnce() -> Result<T>) -> Result<T> {
    match cache.get(&id) {
        Some((since, value)) if since.elapsed() < CACHE_TTL => Ok(value),
        _ => translate().inspect(|value| cache.insert(id, (Instant::now(), *value))),
    }
}

fn prefix(kind: IdKind) -> &'static str {
    match kind {
        IdKind::User => "ids/user/",
        IdKind::Group => "ids/group/",
    }
}

/// The `sys` key of the name of a stored id.
fn key(kind: IdKind, id: u32) -> String {
    format!("{}{id}", prefix(kind))
}
