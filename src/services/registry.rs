//! [`ServiceRegistry`]: starts, stops and lists services.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use nexus_kernel::vfs::Layer;
use nexus_kernel::{Error, Result, VfsRouter};
use parking_lot::Mutex;

/// The parts of the system that a service can use.
#[derive(Clone)]
pub struct Context {
    /// The router, which gives access to the zones.
    pub router: Arc<VfsRouter>,
}

/// A background component of an open volume.
///
/// Implementors guarantee that:
///
/// - `start` returns quickly, leaving the work to the service's own threads;
/// - nothing of the service is running once `stop` returns;
/// - `stop` does nothing if the service is not running;
/// - a stopped service can be started again.
pub trait Service: Send + Sync {
    /// The service's name, which is unique among the loaded services.
    fn name(&self) -> &str;
    /// Starts the service. After an error, nothing of it is running.
    fn start(&self, context: &Context) -> Result<()>;
    /// Stops the service and waits for it.
    fn stop(&self);

    /// What the service does, in a few words.
    fn summary(&self) -> &str {
        ""
    }
    /// The services that must be loaded before it, and for as long as it is.
    fn needs(&self) -> &[&str] {
        &[]
    }
    /// A layer for a view of `principal` that is being opened. The view closes when the service is unloaded.
    fn layer(&self, principal: &str) -> Option<Box<dyn Layer>> {
        let _ = principal;
        None
    }
    /// Runs one of the service's own commands for an admin, and returns the output.
    fn command(&self, command: &str) -> Result<String> {
        let _ = command;
        Err(Error::NotSupported)
    }
    /// The service's current figures.
    fn metrics(&self) -> Vec<Metric> {
        Vec::new()
    }
    /// What is wrong with the service at present. It must not wait for a server.
    fn troubles(&self) -> Vec<Trouble> {
        Vec::new()
    }
}

/// Something that is wrong with a service or with what it depends on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trouble {
    /// What it is about.
    pub kind: TroubleKind,
    /// Whether file operations fail because of it.
    pub stops_files: bool,
    /// What is wrong, and what to do about it.
    pub message: String,
}

impl Trouble {
    /// A trouble that lets file operations go on.
    pub fn new(kind: TroubleKind, message: impl Into<String>) -> Trouble {
        Trouble { kind, stops_files: false, message: message.into() }
    }
}

/// What a [`Trouble`] is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TroubleKind {
    /// The record store cannot be reached or read.
    RecordStoreUnreachable,
    /// A setting of the record store puts records at risk.
    RecordStoreSetting,
    /// The cache store cannot be reached.
    CacheStoreUnreachable,
    /// Events do not get from the spool into the audit log.
    AuditLogStuck,
    /// Jobs have used up their retries.
    JobsDead,
    /// Triggers cannot submit their jobs.
    TriggersWaiting,
    /// A hook or trigger does not do what it was added for.
    RuleLapsed,
    /// A token that is in use is about to expire, or has expired.
    TokenExpiring,
    /// A user has left mapped groups because a token lacked their claim.
    GroupsClaimMissing,
    /// An observer will never get some of its events.
    HookEventsDropped,
    /// Jobs are ready, and nothing runs them.
    JobsWaiting,
    /// An index cannot be updated.
    IndexStalled,
    /// A service did not load, or has a trouble of another kind.
    ServiceFailing,
}

/// One figure of a service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Metric {
    /// Its name in the Prometheus format.
    pub name: &'static str,
    /// What it measures.
    pub help: &'static str,
    /// Whether it only grows.
    pub is_counter: bool,
    /// Its value.
    pub value: u64,
}

/// The loaded services. Dropping the registry unloads them in reverse order.
pub struct ServiceRegistry {
    context: Context,
    loaded: Mutex<Vec<Arc<dyn Service>>>,
    /// Held while a service starts or stops. `loaded` is not, because the threads that `stop` waits for may read it.
    changing: Mutex<()>,
    /// The services that can be loaded by name. Each comes after those that it needs.
    offered: Mutex<Vec<Arc<dyn Service>>>,
    /// What [`ServiceRegistry::watch`] refers to, for each loaded service.
    lives: Mutex<HashMap<String, Arc<()>>>,
}

impl ServiceRegistry {
    /// Creates an empty registry.
    pub fn new(context: Context) -> ServiceRegistry {
        ServiceRegistry {
            context,
            loaded: Mutex::default(),
            changing: Mutex::default(),
            offered: Mutex::default(),
            lives: Mutex::default(),
        }
    }

    /// Makes a service available to `ServiceRegistry::load_named`. Fails with [`Error::Exists`] if its name is taken,
    /// and with [`Error::NotFound`] unless those that it needs have been offered, which rules out cycles.
    pub fn offer(&self, service: Arc<dyn Service>) -> Result<()> {
        let mut offered = self.offered.lock();
        if find(&offered, service.name()).is_some() {
            return Err(Error::Exists);
        }
        service.needs().iter().try_for_each(|name| find(&offered, name).map(drop).ok_or(Error::NotFound))?;
        offered.push(service);
        Ok(())
    }

    /// Loads an offered service and those that it needs. Returns the names of those that were not loaded before.
    pub(crate) fn load_named(&self, name: &str) -> Result<Vec<String>> {
        if self.get(name).is_some() {
            return Ok(Vec::new());
        }
        let service = find(&self.offered.lock(), name).ok_or(Error::NotFound)?;
        let mut names = service.needs().iter().map(|name| self.load_named(name)).collect::<Result<Vec<_>>>()?.concat();
        match self.load(service) {
            Err(Error::Exists) if self.get(name).is_some() => {}
            loaded => loaded.map(|()| names.push(name.to_owned()))?,
        }
        Ok(names)
    }

    /// Returns a loaded service.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<dyn Service>> {
        find(&self.loaded.lock(), name)
    }

    /// Returns a reference that is alive until the service is unloaded, and stays dead if it is loaded again.
    pub(crate) fn watch(&self, name: &str) -> Weak<()> {
        self.lives.lock().get(name).map_or_else(Weak::new, Arc::downgrade)
    }

    /// The loaded services, in the order of loading.
    pub(crate) fn loaded(&self) -> Vec<Arc<dyn Service>> {
        self.loaded.lock().clone()
    }

    /// The services that can be loaded by name.
    pub fn offered(&self) -> Vec<Arc<dyn Service>> {
        self.offered.lock().clone()
    }

    /// Starts `service` and registers it. Fails with [`Error::Exists`] if its name is taken, and with
    /// [`Error::NotFound`] if one that it needs is not loaded. A service must not load or unload from `start` or `stop`.
    pub fn load(&self, service: Arc<dyn Service>) -> Result<()> {
        let (_changing, loaded) = (self.changing.lock(), self.loaded());
        if loaded.iter().any(|other| other.name() == service.name()) {
            return Err(Error::Exists);
        }
        service.needs().iter().try_for_each(|name| find(&loaded, name).map(drop).ok_or(Error::NotFound))?;
        service.start(&self.context)?;
        tracing::info!("service {} is loaded", service.name());
        self.lives.lock().insert(service.name().to_owned(), Arc::default());
        self.loaded.lock().push(service);
        Ok(())
    }

    /// Stops a service and unregisters it, after those that need it. Fails with [`Error::NotFound`] if it is not loaded.
    pub(crate) fn unload(&self, name: &str) -> Result<()> {
        let (_changing, loaded) = (self.changing.lock(), self.loaded());
        let mut doomed = vec![find(&loaded, name).ok_or(Error::NotFound)?];
        for service in loaded.iter() {
            if service.needs().iter().any(|needed| find(&doomed, needed).is_some()) {
                doomed.push(service.clone());
            }
        }
        self.lives.lock().retain(|name, _| find(&doomed, name).is_none());
        for service in doomed.iter().rev() {
            self.loaded.lock().retain(|other| other.name() != service.name());
            service.stop();
            tracing::info!("service {} is unloaded", service.name());
        }
        Ok(())
    }

    /// Stops all services, in reverse order of loading.
    pub fn unload_all(&self) {
        let _changing = self.changing.lock();
        self.lives.lock().clear();
        let loaded = std::mem::take(&mut *self.loaded.lock());
        loaded.iter().rev().for_each(|service| service.stop());
    }

    /// The names of the services, in the order of loading.
    pub fn list(&self) -> Vec<String> {
        self.loaded.lock().iter().map(|service| service.name().to_owned()).collect()
    }
}

fn find(services: &[Arc<dyn Service>], name: &str) -> Option<Arc<dyn Service>> {
    services.iter().find(|service| service.name() == name).cloned()
}

impl Drop for ServiceRegistry {
    fn drop(&mut self) {
        self.unload_all();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use nexus_kernel::model::{Dentry, Inode, Usage, ZoneInfo};
    use nexus_kernel::ports::zone::ZoneStats;
    use nexus_kernel::{Command, Ino, MetaRead, Name, Outcome, Timestamp, Zone};

    /// A zone that only reports its usage.
    #[derive(Default)]
    pub(crate) struct CountingZone {
        pub(crate) usage: Mutex<Usage>,
    }

    impl Zone for CountingZone {
        fn propose(&self, _: &Command) -> Result<Outcome> {
            Err(Error::ReadOnly)
        }
        fn read(&self, _: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
            Err(Error::NotSupported)
        }
        fn inode(&self, _: Ino) -> Result<Option<Inode>> {
            Ok(None)
        }
        fn lookup(&self, _: Ino, _: Name<'_>) -> Result<Option<(u64, Dentry)>> {
            Ok(None)
        }
        fn sync(&self) -> Result<()> {
            Ok(())
        }
        fn checkpoint(&self) -> Result<()> {
            Ok(())
        }
        fn allocate_ino(&self) -> Result<Ino> {
            Err(Error::ReadOnly)
        }
        fn now(&self) -> Timestamp {
            Timestamp::default()
        }
        fn info(&self) -> ZoneInfo {
            ZoneInfo { id: [0; 16], hash_seed: 0, created: Timestamp::default() }
        }
        fn usage(&self) -> Result<Usage> {
            Ok(*self.usage.lock())
        }
        fn stats(&self) -> Result<ZoneStats> {
            Ok(ZoneStats::default())
        }
    }

    pub(crate) fn context(zone: Arc<dyn Zone>) -> Context {
        Context { router: Arc::new(VfsRouter::new(zone)) }
    }

    struct Recorder {
        name: &'static str,
        fails: bool,
        events: Arc<Mutex<Vec<String>>>,
    }

    impl Service for Recorder {
        fn name(&self) -> &str {
            self.name
        }
        fn start(&self, _: &Context) -> Result<()> {
            self.events.lock().push(format!("start {}", self.name));
            if self.fails { Err(Error::NotPermitted) } else { Ok(()) }
        }
        fn stop(&self) {
            self.events.lock().push(format!("stop {}", self.name));
        }
    }

    #[test]
    fn a_service_that_is_stopping_can_read_the_registry() {
        struct Reader(Weak<ServiceRegistry>, Mutex<Vec<Vec<String>>>);
        impl Service for Reader {
            fn name(&self) -> &str {
                "reader"
            }
            fn start(&self, _: &Context) -> Result<()> {
                Ok(())
            }
            fn stop(&self) {
                self.1.lock().extend(self.0.upgrade().map(|registry| registry.list()));
            }
        }
        let registry = Arc::new(ServiceRegistry::new(context(Arc::new(CountingZone::default()))));
        let reader = Arc::new(Reader(Arc::downgrade(&registry), Mutex::default()));
        registry.load(reader.clone()).and_then(|()| registry.unload("reader")).unwrap();
        registry.load(reader.clone()).unwrap();
        registry.unload_all();
        assert_eq!(reader.1.lock().len(), 2);
    }

    #[test]
    fn services_are_loaded_and_unloaded_at_run_time() {
        let events = Arc::new(Mutex::new(Vec::new()));
        let service = |name, fails| Arc::new(Recorder { name, fails, events: events.clone() });
        let registry = ServiceRegistry::new(context(Arc::new(CountingZone::default())));
        registry.load(service("a", false)).unwrap();
        registry.load(service("b", false)).unwrap();
        registry.load(service("c", false)).unwrap();
        assert_eq!(registry.load(service("b", false)), Err(Error::Exists));
        assert_eq!(registry.load(service("bad", true)), Err(Error::NotPermitted));
        assert_eq!(registry.list(), ["a", "b", "c"]);
        registry.unload("b").unwrap();
        assert_eq!(registry.unload("b"), Err(Error::NotFound));
        registry.load(service("b", false)).unwrap();
        assert_eq!(registry.list(), ["a", "c", "b"]);
        drop(registry);
        assert_eq!(
            *events.lock(),
            ["start a", "start b", "start c", "start bad", "stop b", "start b", "stop b", "stop c", "stop a"]
        );
    }
}
