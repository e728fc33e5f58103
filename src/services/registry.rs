//! [`ServiceRegistry`]: starts, stops and lists services.

use std::sync::Arc;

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
}

/// The loaded services. Dropping the registry unloads them in reverse order.
pub struct ServiceRegistry {
    context: Context,
    loaded: Mutex<Vec<Arc<dyn Service>>>,
}

impl ServiceRegistry {
    /// Creates an empty registry.
    pub fn new(context: Context) -> ServiceRegistry {
        ServiceRegistry { context, loaded: Mutex::new(Vec::new()) }
    }

    /// Starts `service` and registers it. Fails with [`Error::Exists`] if its name is taken. A service must not load or
    /// unload others from `start` or `stop`.
    pub fn load(&self, service: Arc<dyn Service>) -> Result<()> {
        let mut loaded = self.loaded.lock();
        if loaded.iter().any(|other| other.name() == service.name()) {
            return Err(Error::Exists);
        }
        service.start(&self.context)?;
        tracing::info!("service {} is loaded", service.name());
        loaded.push(service);
        Ok(())
    }

    /// Stops a service and unregisters it. Fails with [`Error::NotFound`] if it is not loaded.
    pub fn unload(&self, name: &str) -> Result<()> {
        let mut loaded = self.loaded.lock();
        let position = loaded.iter().position(|service| service.name() == name).ok_or(Error::NotFound)?;
        let service = loaded.remove(position);
        service.stop();
        tracing::info!("service {name} is unloaded");
        Ok(())
    }

    /// Stops all services, in reverse order of loading.
    pub fn unload_all(&self) {
        let mut loaded = self.loaded.lock();
        while let Some(service) = loaded.pop() {
            service.stop();
        }
    }

    /// The names of the services, in the order of loading.
    pub fn list(&self) -> Vec<String> {
        self.loaded.lock().iter().map(|service| service.name().to_owned()).collect()
    }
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
