//! [`ZoneStore`]: what this node holds in memory for one zone's store, and queries of that zone's state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nexus_kernel::model::{self, Blob, keys};
use nexus_kernel::ports::object_store::KeyId;
use nexus_kernel::query::history;
use nexus_kernel::query::scan::{find_blob, member_blobs, pages};
use nexus_kernel::{BlobId, Command, Error, MetaRead, Result, Table, Zone};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::raft::{Member, MemberId, RaftZone};
use nexus_zone::cluster::store::members::Members;
use nexus_zone::cluster::store::records::{self, Generation, MEMBERS, MemberAccess, OBJECTS, Object, SETTING, Setting};
use parking_lot::Mutex;
use serde::Serialize;

use super::resources::Resources;
use super::{access, backlog, tasks, upload};
use crate::volume::backup::chains::ChainChecker;
use crate::volume::backup::clock::BackupClock;

/// One zone with a store, on this node.
pub(crate) struct ZoneStore {
    pub joined: Arc<JoinedZone>,
    pub resources: Arc<Resources>,
    pub members: Members,
    /// The ids that its objects can have.
    pub ids: Range<BlobId>,
    pub access: access::Access,
    pub clock: BackupClock,
    pub backlog: backlog::Backlog,
    pub uploads: upload::Uploads,
    /// Objects that a read has found missing or damaged.
    pub suspects: Mutex<BTreeSet<BlobId>>,
    pub checker: ChainChecker,
    /// The keys that this member had when it last looked for objects that need others.
    pub checked_keys: Mutex<BTreeSet<KeyId>>,
    /// Locked for as long as maintenance runs.
    pub maintenance: Mutex<tasks::Maintenance>,
    pub failures: Mutex<tasks::Failures>,
    /// Whether the volume's backups still cover the zone, because it has none of its own yet.
    pub is_in_volume_backups: AtomicBool,
}

/// A member that is present, and the stores that it can use.
pub(crate) struct Uploader {
    pub id: MemberId,
    pub about: Member,
    generations: Vec<Generation>,
}

impl ZoneStore {
    pub(crate) fn new(
        joined: Arc<JoinedZone>,
        writer: u32,
        resources: Arc<Resources>,
        is_in_volume_backups: bool,
    ) -> ZoneStore {
        ZoneStore {
            members: Members::of(joined.clone()),
            joined,
            resources,
            ids: BlobId::zone_objects(writer),
            access: Default::default(),
            clock: Default::default(),
            backlog: Default::default(),
            uploads: Default::default(),
            checker: ChainChecker::default(),
            checked_keys: Mutex::default(),
            suspects: Mutex::default(),
            maintenance: Mutex::default(),
            failures: Mutex::default(),
            is_in_volume_backups: AtomicBool::new(is_in_volume_backups),
        }
    }

    pub(super) fn zone(&self) -> &RaftZone {
        self.joined.zone()
    }

    pub(super) fn read<T>(&self, query: impl FnMut(&dyn MetaRead) -> Result<T>) -> Result<T> {
        history::read(self.zone(), query)
    }

    /// Commits a command. Returns `false` if another member's has made it obsolete.
    pub(super) fn try_commit(&self, command: &Command) -> Result<bool> {
        match self.zone().propose(command) {
            Err(Error::Conflict | Error::NotFound) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Replaces a record with what `change` makes of it, whatever other members do meanwhile. Returns the new value.
    pub(super) fn update<T>(&self, record: &records::Single<T>, change: impl Fn(Option<T>) -> Result<T>) -> Result<T>
    where
        T: Serialize + serde::de::DeserializeOwned + Clone + PartialEq,
    {
        loop {
            let old = self.read(|state| record.get(state))?;
            let new = change(old.clone())?;
            if self.try_commit(&record.swap(old.as_ref(), &new)?)? {
                return Ok(new);
            }
            if self.read(|state| record.get(state))? == old {
                return Err(Error::Conflict);
            }
        }
    }

    pub(super) fn setting(&self) -> Result<Setting> {
        self.read(|state| SETTING.get(state))?.ok_or(Error::NoStore)
    }

    /// Fails with [`Error::NotFound`] once the object is deleted.
    pub(super) fn object(&self, id: BlobId) -> Result<Object> {
        self.read(|state| OBJECTS.get(state, id.0))?.ok_or(Error::NotFound)
    }

    pub(super) fn is_live(&self, id: BlobId) -> Result<bool> {
        Ok(find_blob(self.zone(), id)?.is_some_and(|blob| blob.live > 0))
    }

    /// Visits the objects that are not retired.
    pub(super) fn for_each_object(&self, mut visit: impl FnMut(BlobId, Blob)) -> Result<()> {
        pages(self.zone(), Table::Blob, self.ids.start.0, self.ids.end.0, &mut |key, value| {
            visit(BlobId(keys::parse_one(key)?), model::decode("blob", value)?);
            Ok(ControlFlow::Continue(()))
        })
    }

    /// The live bytes of each blob that is still on members' disks.
    pub(super) fn pending(&self) -> Result<BTreeMap<BlobId, u64>> {
        let blobs = member_blobs(self.zone())?.into_iter().filter(|(_, blob)| blob.live > 0);
        Ok(blobs.map(|(id, blob)| (id, blob.live)).collect())
    }

    /// Whether this node wrote a blob.
    pub(super) fn is_own(&self, blob: BlobId) -> bool {
        nexus_content::is_own(self.resources.content.config().writer, blob)
    }

    /// The members that can use the current store.
    pub(super) fn uploaders(&self) -> Result<Vec<Uploader>> {
        let current = self.setting()?.current.generation;
        let mut found = Vec::new();
        for (id, about) in self.members.present() {
            if let Some(MemberAccess { generations, .. }) = self.read(|state| MEMBERS.get(state, id.0))?
                && generations.contains(&current)
            {
                found.push(Uploader { id, about, generations });
            }
        }
        Ok(found)
    }

    /// Whether this node compacts, backs up and deletes. That falls to the leader, unless another member can use more of
    /// the zone's stores. Two at once only waste work.
    pub(super) fn is_maintainer(&self) -> Result<bool> {
        let Some(leader) = self.zone().group().status().leader else { return Ok(false) };
        let best = self.uploaders()?.into_iter().max_by_key(|member| (member.generations.len(), member.id == leader));
        Ok(best.is_some_and(|member| member.id == self.joined.member()))
    }
}
