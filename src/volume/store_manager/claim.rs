//! Changes what a volume's stores are to it: takes them over or back, and makes one the store of its backups.

use std::collections::BTreeSet;
use std::time::Duration;

use nexus_errors::error;
use nexus_kernel::query::scan::member_blobs;
use nexus_kernel::util::worker::Stop;
use nexus_kernel::{BlobId, ContentStore, StoreId};

use super::{StoreManager, refused};
use crate::error::Result;
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::client::{Connection, check_nothing_missing, first_id_after, list_objects};
use crate::volume::backup::retention::UNKNOWN_IDS;
use crate::volume::data_dir::Layout;
use crate::volume::stores::unclaimed;

/// How long one call moves local content.
const MOVE_STEP: Duration = Duration::from_secs(5);

impl StoreManager {
    /// Makes an added store that of the backups, and moves some of the local content there. Returns the bytes that are
    /// left; the backups' thread moves them too.
    pub fn back_up_to(&self, name: &str) -> Result<u64> {
        self.engine.check_writable()?;
        let list = self.list();
        let id = list.require(name)?;
        let is_volatile = list.stores().iter().any(|store| store.id == id && store.place.url.is_volatile());
        let Some(store) = self.connector.connection(id).filter(|_| !is_volatile) else {
            let problem = error!(InvalidInput, "it would be lost with this machine");
            return Err(refused(name, problem.hint("add a bucket or another disk with `nexus-fuse store add`")));
        };
        match self.backups.remote().map(|backups| backups.store_id()) {
            Some(current) if current == id => {}
            Some(current) => {
                let current = list.name(current).unwrap_or_default();
                return Err(refused(name, error!(InvalidState, "the volume has its backups in store {current}")));
            }
            None => {
                self.backups.begin_in(Connection { is_newest: true, ..store })?;
                self.gc.scrub_backups()?;
            }
        }
        drop(list);
        let Some(backups) = self.backups.remote() else { return Ok(0) };
        backups.move_local_content(&Stop::after(MOVE_STEP)).map_err(|error| self.engine.error("move content of", error))
    }

    /// The name of the store that holds the backups.
    pub fn backup_store(&self) -> Option<String> {
        self.list().name(self.backups.remote()?.store_id()).map(str::to_owned)
    }

    /// Takes a store from another copy of the volume. With that of the backups go all that a restore had taken. Returns
    /// their names. Unless `force`d, it changes nothing if they lack content of the live files.
    pub fn claim(&self, name: &str, force: bool) -> Result<Vec<String>> {
        let engine = &self.engine;
        let failed = |error| engine.error("claim the stores of", error);
        engine.check_writable()?;
        let Some(backups) = self.backups.remote() else {
            let problem =
                error!(InvalidState, "this volume makes no backups, so it could keep nothing for the other side");
            return Err(refused(name, problem.hint("mount it without `--store-backup none`")));
        };
        let stores = self.stores_to_claim(name, backups.store_id())?;
        let mut first_id = engine.content.blobs_made() + UNKNOWN_IDS;
        let mut listed = BTreeSet::new();
        let mut missing = 0;
        for store in &stores {
            let mut needed = self.uploaded_blobs(store.id).map_err(failed)?;
            let listing = list_objects(&*store.objects).map_err(failed)?;
            first_id = first_id.max(first_id_after(&*store.client, &listing, engine.writer()).map_err(failed)?);
            needed.retain(|id| !listing.contains_key(id));
            missing += needed.len();
            listed.extend(listing.into_keys());
        }
        if !force {
            check_nothing_missing(missing).map_err(|why| refused(name, why))?;
        }
        let claim = || {
            engine.content.continue_at(first_id, &listed)?;
            write_atomically(&Layout::of(engine.path()).restored, format!("{first_id}\n").as_bytes())?;
            for store in &stores {
                store.client.take_over(first_id)?;
                unclaimed::remove(engine.path(), store.id)?;
                engine.content.redirect(store.id, store.id)?;
            }
            Ok(())
        };
        backups.take_over(first_id, &claim).map_err(failed)?;
        let list = self.list();
        Ok(stores.iter().filter_map(|store| list.name(store.id)).map(str::to_owned).collect())
    }

    fn stores_to_claim(&self, name: &str, of_backups: StoreId) -> Result<Vec<Connection>> {
        let layout = Layout::of(self.engine.path());
        let ids = self.list().ids();
        let named = match self.list().require(name)? {
            StoreId(0) => of_backups,
            id => id,
        };
        let was_taken = |id| match self.connector.connection(id) {
            Some(store) => store.client.was_taken_from(&layout.claim_of(id)),
            None => Ok(false),
        };
        let failed = |error| self.engine.error("claim the stores of", error);
        let mut wanted = vec![named];
        if was_taken(of_backups).map_err(failed)? {
            // One that does not respond can be claimed later.
            wanted
                .extend(ids.into_iter().filter(|id| *id != named && !self.is_unclaimed(*id) && was_taken(*id).is_ok()));
        } else if !self.is_unclaimed(named) && !was_taken(named).map_err(failed)? {
            return Err(refused(name, error!(InvalidState, "no restore has taken it from this volume")));
        }
        Ok(wanted.into_iter().filter_map(|id| self.connector.connection(id)).collect())
    }

    /// Whether a store belongs to the original of which this volume is a copy.
    pub(in crate::volume) fn is_unclaimed(&self, id: StoreId) -> bool {
        id != StoreId(0) && self.engine.content.target(id) != id
    }

    /// The live blobs that a store must have.
    fn uploaded_blobs(&self, store: StoreId) -> nexus_kernel::Result<BTreeSet<BlobId>> {
        let engine = &self.engine;
        let mut blobs = BTreeSet::new();
        for zone in engine.zones.all() {
            blobs.extend(member_blobs(&*zone)?.into_iter().filter(|(_, blob)| blob.live > 0).map(|(id, _)| id));
        }
        blobs.retain(|id| {
            id.store() == store && id.origin().0 == engine.writer() && !engine.content.is_pending_upload(*id)
        });
        Ok(blobs)
    }
}
