//! [`Services`]: builds the built-in services, loads them when they are needed, and routes requests to them.

mod dispatch;

use std::sync::Arc;

use nexus_kernel::{Error as KernelError, FileId};
use parking_lot::Mutex;

use crate::agents::Agents;
use crate::api::ServiceInfo;
use crate::auth::{Auth, Credential};
use crate::context::Contexts;
use crate::db::shared_cache::SharedCache;
use crate::db::{Db, Revision};
use crate::error::{Error, Result, refused};
use crate::event_bus::EventBus;
use crate::event_log::AuditLog;
use crate::hooks::Hooks;
use crate::host::{Host, MountMap};
use crate::namespaces::Namespaces;
use crate::parts::{Dispatch, Parts};
use crate::principal::Caller;
use crate::rebac::Rebac;
use crate::registry::{Metric, Service, ServiceRegistry, Trouble, TroubleKind};
use crate::review::{Reviewer, Sources};
use crate::scheduler::Scheduler;
use crate::search::Search;
use crate::skills::Skills;
use crate::tasks::Tasks;
use crate::tree::Tree;

/// The built-in services of an open volume. Until one is loaded, they run nothing and store nothing.
pub struct Services {
    pub(crate) registry: Arc<ServiceRegistry>,
    pub(crate) parts: Parts,
    /// Each request is answered by one of these, or by the manager itself.
    dispatchers: Vec<Arc<dyn Dispatch>>,
    from_root: MountMap,
    // The services that front ends also call directly.
    pub(crate) log: Arc<AuditLog>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) rebac: Arc<Rebac>,
    pub(crate) hooks: Arc<Hooks>,
    pub(crate) scheduler: Arc<Scheduler>,
    reviewer: Reviewer,
    /// The services to load at the next start. Held while any are loaded or unloaded.
    remembered: Mutex<Vec<String>>,
    failed_to_resume: Mutex<std::collections::BTreeMap<String, KernelError>>,
}

impl Services {
    /// Offers the built-in services to `registry`.
    pub fn new(host: Arc<dyn Host>, registry: Arc<ServiceRegistry>) -> Result<Services> {
        let (tree, db) = (Tree::new(host.clone()), Arc::new(Db::new(host.clone())));
        let bus = Arc::new(EventBus::new(host.clone()));
        let revision = Arc::new(Revision::new(db.clone(), bus.clone()));
        let log = AuditLog::new(host.clone(), db.clone(), bus.clone());
        let cache = Arc::new(SharedCache::new(&*host, db.clone()));
        let auth = Arc::new(Auth::new(db.clone(), revision.clone(), cache.clone(), log.clone()));
        let rebac = Arc::new(Rebac::new(db.clone(), revision.clone(), cache, tree.clone()));
        let agents = Arc::new(Agents::new(host.clone(), db.clone(), revision.clone(), log.clone()));
        let namespaces =
            Namespaces::new(host.clone(), db.clone(), revision.clone(), log.clone(), rebac.clone(), agents.clone());
        let tasks = Tasks::new(host.clone(), db.clone(), agents.clone(), namespaces.clone(), Arc::downgrade(&registry));
        let parts = Parts {
            host: host.clone(),
            tree,
            db,
            bus: bus.clone(),
            revision,
            log: log.clone(),
            history: log.clone(),
            agents: agents.clone(),
            namespaces: namespaces.clone(),
            tasks: Arc::new(tasks),
        };
        let (hooks, search, skills) =
            (Hooks::new(parts.clone()), Search::new(parts.clone()), Skills::new(parts.clone()));
        host.guard_merges(Arc::<Hooks>::downgrade(&hooks));
        host.keep_grants(Arc::<Rebac>::downgrade(&rebac));
        let contexts = Contexts::new(parts.clone(), search.clone());
        let scheduler = Scheduler::new(parts.clone(), contexts.clone(), skills.clone());
        let access: [Arc<dyn Service>; 6] =
            [bus, log.clone(), auth.clone(), rebac.clone(), agents.clone(), namespaces.clone()];
        let work: [Arc<dyn Service>; 5] =
            [hooks.clone(), search.clone(), skills.clone(), contexts.clone(), scheduler.clone()];
        access.into_iter().chain(work).try_for_each(|service| registry.offer(service))?;
        let sources = Sources { parts: parts.clone(), hooks: hooks.clone(), auth: auth.clone() };
        let access: [Arc<dyn Dispatch>; 5] = [log.clone(), auth.clone(), rebac.clone(), agents, namespaces];
        let work: [Arc<dyn Dispatch>; 6] =
            [hooks.clone(), search, skills, contexts, scheduler.clone(), Arc::new(sources.clone())];
        Ok(Services {
            registry,
            parts,
            dispatchers: access.into_iter().chain(work).collect(),
            from_root: MountMap::identity(),
            log,
            auth,
            rebac,
            hooks,
            scheduler,
            reviewer: Reviewer::new(sources),
            remembered: Mutex::default(),
            failed_to_resume: Mutex::default(),
        })
    }

    /// Loads the services that were loaded when the volume was last open. One that fails stays remembered.
    pub fn resume(&self, names: Vec<String>) {
        let mut remembered = self.remembered.lock();
        for name in &names {
            if let Err(error) = self.registry.load_named(name) {
                tracing::error!("cannot load the service {name:?}: {error}");
                self.failed_to_resume.lock().insert(name.clone(), error);
            }
        }
        *remembered = names;
        if let Err(error) = self.follow_restored_zones() {
            tracing::error!("cannot carry rules and grants over to a restored zone: {error}");
        }
    }

    /// Carries hooks, triggers, grants and scopes over to the zones that have been restored from backups.
    pub fn follow_restored_zones(&self) -> Result<()> {
        crate::review::follow_restored_zones(&self.parts)
    }

    /// Loads a service and those that it needs, also at later starts. Returns those that were not loaded before.
    pub fn load(&self, name: &str) -> Result<Vec<String>> {
        if self.registry.watch(name).strong_count() > 0 {
            return Ok(Vec::new());
        }
        let mut remembered = self.remembered.lock();
        self.require_known(name)?;
        // Building the name index can take long, and nothing else can be loaded while a service starts.
        if self.needs_log(name) {
            self.parts.tree.journal(FileId::ROOT.zone())?;
        }
        let loaded = self
            .registry
            .load_named(name)
            .map_err(|error| Error::from(error).context(format!("cannot load the service {name}")))?;
        let new: Vec<_> = loaded.iter().filter(|name| !remembered.contains(name)).cloned().collect();
        remembered.extend(new);
        self.parts.host.remember(&remembered).map(|()| loaded)
    }

    /// Unloads a service and those that need it, which closes their views for good. Returns their names.
    pub fn unload(&self, name: &str) -> Result<Vec<String>> {
        let mut remembered = self.remembered.lock();
        self.require_known(name)?;
        self.failed_to_resume.lock().remove(name);
        let mut gone = self.registry.list();
        match self.registry.unload(name) {
            Ok(()) | Err(KernelError::NotFound) => gone.retain(|name| self.registry.get(name).is_none()),
            Err(error) => return Err(error.into()),
        }
        remembered.retain(|other| other != name && !gone.contains(other));
        self.parts.host.remember(&remembered)?;
        if gone.iter().any(|name| name == AuditLog::NAME) {
            self.log.stop_journals();
        }
        Ok(gone)
    }

    fn needs_log(&self, name: &str) -> bool {
        let service = self.registry.offered().into_iter().find(|service| service.name() == name);
        name == AuditLog::NAME || service.is_some_and(|service| service.needs().iter().any(|name| self.needs_log(name)))
    }

    fn require_known(&self, name: &str) -> Result<()> {
        let is_known = self.list().iter().any(|service| service.name == name);
        is_known.then_some(()).ok_or_else(|| {
            refused!(NotFound, "there is no service {name:?}").hint("`nexus-fuse service ls` lists them")
        })
    }

    fn list(&self) -> Vec<ServiceInfo> {
        let (mut all, loaded) = (self.registry.offered(), self.registry.loaded());
        let is_in = |services: &[Arc<dyn Service>], name: &str| services.iter().any(|other| other.name() == name);
        all.extend(loaded.iter().filter(|service| !is_in(&all, service.name())).cloned().collect::<Vec<_>>());
        let describe = |service: &Arc<dyn Service>| ServiceInfo {
            name: service.name().to_owned(),
            loaded: is_in(&loaded, service.name()),
            needs: service.needs().iter().map(|name| (*name).to_owned()).collect(),
            summary: service.summary().to_owned(),
        };
        all.iter().map(describe).collect()
    }

    /// The figures of all loaded services.
    pub fn metrics(&self) -> Vec<Metric> {
        let mut all: Vec<_> = self.registry.loaded().iter().flat_map(|service| service.metrics()).collect();
        if self.registry.get(Auth::NAME).is_some() {
            all.extend(self.reviewer.metrics());
        }
        all
    }

    /// What is wrong with the loaded services and their stores, and which rules and credentials are not in force.
    pub fn troubles(&self) -> Vec<Trouble> {
        let mut all: Vec<_> = self.registry.loaded().iter().flat_map(|service| service.troubles()).collect();
        // Without these two, no view or client exists that the audit log or its store could stop.
        let has_users = [Auth::NAME, Namespaces::NAME].iter().any(|name| self.registry.get(name).is_some());
        for trouble in all.iter_mut().filter(|trouble| trouble.kind != TroubleKind::ServiceFailing) {
            trouble.stops_files &= has_users;
        }
        if all.iter().all(|trouble| trouble.kind != TroubleKind::RecordStoreUnreachable) {
            all.extend(self.reviewer.troubles());
        }
        let failures = self.failed_to_resume.lock();
        let missing = failures.iter().filter(|(name, _)| self.registry.get(name).is_none());
        all.extend(missing.map(|(name, error)| {
            let message = format!("the service {name} did not load ({error}): try `nexus-fuse service load`");
            Trouble::new(TroubleKind::ServiceFailing, message)
        }));
        all
    }

    /// Identifies a caller. `source`, such as `uid 1001`, is what failed attempts are counted and logged by.
    pub fn authenticate(&self, credential: Credential<'_>, source: &str) -> Result<Caller> {
        self.require_auth()?;
        self.auth.authenticate(credential, source)
    }

    /// Fails unless the service `auth` is loaded. A stranger must not be able to load it.
    pub(crate) fn require_auth(&self) -> Result<()> {
        match self.registry.watch(Auth::NAME).strong_count() {
            0 => Err(Error::Denied("only the volume's owner is admitted while the service auth is not loaded".into())),
            _ => Ok(()),
        }
    }
}
