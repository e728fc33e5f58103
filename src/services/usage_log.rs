//! [`UsageLog`]: a service that logs each zone's usage when it changes.

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::model::Usage;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Error, Result, VfsRouter, ZoneIndex};
use parking_lot::Mutex;

use crate::registry::{Context, Service};

/// Receives each line of the report.
type Sink = Arc<dyn Fn(&str) + Send + Sync>;

/// A service that periodically reports the inodes and bytes of each zone whose usage has changed.
pub struct UsageLog {
    interval: Duration,
    sink: Sink,
    running: Mutex<Option<Worker>>,
}

impl UsageLog {
    /// Checks every `interval`, and reports to the log.
    pub fn new(interval: Duration) -> UsageLog {
        Self::with_sink(interval, Arc::new(|line| tracing::info!("{line}")))
    }

    /// Checks every `interval`, and reports to `sink`.
    fn with_sink(interval: Duration, sink: Sink) -> UsageLog {
        UsageLog { interval, sink, running: Mutex::new(None) }
    }
}

impl Service for UsageLog {
    fn name(&self) -> &str {
        "usage-log"
    }

    fn summary(&self) -> &str {
        "writes the size of each zone to the daemon's log"
    }

    fn start(&self, context: &Context) -> Result<()> {
        let mut running = self.running.lock();
        if running.is_some() {
            return Err(Error::Exists);
        }
        let router = context.router.clone();
        let sink = self.sink.clone();
        let interval = self.interval;
        *running = Some(Worker::spawn(self.name(), move |stop| {
            let mut reported = Vec::new();
            while stop.sleep(interval) {
                report(&router, &mut reported, &sink);
            }
        })?);
        Ok(())
    }

    fn stop(&self) {
        *self.running.lock() = None;
    }
}

/// Reports the zones whose usage differs from `reported`, and updates it.
fn report(router: &VfsRouter, reported: &mut Vec<(ZoneIndex, Usage)>, sink: &Sink) {
    let now: Vec<(ZoneIndex, Usage)> =
        router.zones().into_iter().filter_map(|(index, zone)| Some((index, zone.usage().ok()?))).collect();
    for (index, usage) in now.iter().filter(|entry| !reported.contains(entry)) {
        sink(&format!("zone {index} holds {} inodes and {} bytes of content", usage.inodes, usage.allocated));
    }
    *reported = now;
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::registry::ServiceRegistry;
    use crate::registry::tests::{CountingZone, context};

    #[test]
    fn each_change_is_reported_once_until_the_service_stops() {
        let zone = Arc::new(CountingZone::default());
        let (sender, lines) = mpsc::channel::<String>();
        let sender = Mutex::new(sender);
        let service = UsageLog::with_sink(
            Duration::from_millis(1),
            Arc::new(move |line| {
                let _ = sender.lock().send(line.to_owned());
            }),
        );
        let registry = ServiceRegistry::new(context(zone.clone()));
        registry.load(Arc::new(service)).unwrap();
        assert_eq!(lines.recv().unwrap(), "zone 0 holds 0 inodes and 0 bytes of content");
        zone.usage.lock().inodes = 3;
        assert_eq!(lines.recv().unwrap(), "zone 0 holds 3 inodes and 0 bytes of content");
        registry.unload("usage-log").unwrap();
        // Dropping the service dropped the sender, which closes the channel.
        assert!(lines.recv().is_err());
    }
}
