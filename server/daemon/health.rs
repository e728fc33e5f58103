//! The health conditions of services, of the certificate, of attached buckets, and of stores whose requests fail.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::state::{Condition, ConditionKind};
use nexus::stores::DEFAULT_STORE;
use nexus_kernel::ports::object_store::StoreStats;
use nexus_remote::tls::CertificateStatus;
use nexus_services::{Trouble, TroubleKind, time_text};
use parking_lot::Mutex;

use crate::attachments::{Attachments, Listed};

/// How often the stores' counters are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A store counts as unreachable after this many failed attempts without progress. Isolated failures are normal.
const MIN_FAILED_TRIES: u64 = 3;
/// How long a store counts as unreachable after its last failure, unless a transfer succeeds first.
const FAILURE_AGE: Duration = Duration::from_secs(60);

const MAX_CERTIFICATE_MARGIN_SEC: i64 = 30 * 24 * 3600;

/// Finds failing stores from their request counters, so that health reports cost no requests.
#[derive(Default)]
pub(super) struct StoreMonitor(Mutex<BTreeMap<String, Trend>>);

/// A store's counters at the last sample, and its failures since the last successful transfer.
#[derive(Default)]
struct Trend {
    seen: StoreStats,
    failed_tries: u64,
    failed_at: Option<Instant>,
}

impl Trend {
    fn update(&mut self, traffic: StoreStats, now: Instant) {
        let seen = std::mem::replace(&mut self.seen, traffic);
        let has_moved = (traffic.bytes_up, traffic.bytes_down) != (seen.bytes_up, seen.bytes_down);
        if has_moved || self.failed_at.is_some_and(|at| now.duration_since(at) > FAILURE_AGE) {
            self.failed_tries = 0;
            self.failed_at = None;
        }
        // A request that exhausted its retries counts despite progress: a store may serve reads and reject writes.
        let given_up = traffic.failures.saturating_sub(seen.failures).saturating_mul(MIN_FAILED_TRIES);
        let retried = if has_moved { 0 } else { traffic.failed_tries.saturating_sub(seen.failed_tries) };
        if given_up + retried > 0 {
            self.failed_tries += given_up + retried;
            self.failed_at = Some(now);
        }
    }

    fn is_failing(&self) -> bool {
        self.failed_tries >= MIN_FAILED_TRIES
    }
}

impl StoreMonitor {
    /// A monitor that samples in the background until it is dropped.
    pub(crate) fn start(volume: &Arc<Volume>, attachments: &Arc<Attachments>) -> Arc<StoreMonitor> {
        let monitor = Arc::<StoreMonitor>::default();
        let weak = Arc::downgrade(&monitor);
        let volume = Arc::downgrade(volume);
        let attachments = Arc::downgrade(attachments);
        let sample = move || {
            let monitor = weak.upgrade()?;
            let volume = volume.upgrade()?;
            let attachments = attachments.upgrade()?;
            Some(monitor.sample(&volume, &attachments.list()))
        };
        let spawned = std::thread::Builder::new().name("store-monitor".into()).spawn(move || {
            while sample().is_some() {
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        if let Err(error) = spawned {
            tracing::warn!("cannot start the store monitor, so status may report outages late: {error}");
        }
        monitor
    }

    /// Samples the counters, and returns a condition for each failing store or attached bucket.
    pub(crate) fn sample(&self, volume: &Volume, attachments: &[Listed]) -> Vec<Condition> {
        let mut trends = self.0.lock();
        let own = volume.store_manager().default_traffic().map(|traffic| (DEFAULT_STORE.to_owned(), traffic));
        let added = volume.store_manager().added().into_iter().map(|state| (state.store.name, state.traffic));
        let attached = attachments.iter().map(|found| (found.target.to_string_lossy().into_owned(), found.traffic));
        let mut previous = std::mem::take(&mut *trends);
        for (name, traffic) in own.into_iter().chain(added).chain(attached) {
            let mut trend = previous.remove(&name).unwrap_or_default();
            trend.update(traffic, Instant::now());
            trends.insert(name, trend);
        }
        let condition = |name: &String| {
            let message = format!(
                "requests to store {name} fail: check the service, the network and the credentials, and whether \
                 it is full; the daemon's log has the reason"
            );
            Condition::new(ConditionKind::StoreUnreachable, message).of_store(name)
        };
        trends.iter().filter(|(_, trend)| trend.is_failing()).map(|(name, _)| condition(name)).collect()
    }
}

pub(super) fn service_condition(trouble: Trouble) -> Condition {
    let kind = match trouble.kind {
        TroubleKind::RecordStoreUnreachable => ConditionKind::RecordStoreUnreachable,
        TroubleKind::RecordStoreSetting => ConditionKind::RecordStoreSetting,
        TroubleKind::CacheStoreUnreachable => ConditionKind::CacheStoreUnreachable,
        TroubleKind::AuditLogStuck => ConditionKind::AuditLogStuck,
        TroubleKind::JobsDead => ConditionKind::JobsDead,
        TroubleKind::TriggersWaiting => ConditionKind::TriggersWaiting,
        TroubleKind::RuleLapsed => ConditionKind::RuleLapsed,
        TroubleKind::TokenExpiring => ConditionKind::TokenExpiring,
        TroubleKind::GroupsClaimMissing => ConditionKind::GroupsClaimMissing,
        TroubleKind::HookEventsDropped => ConditionKind::HookEventsDropped,
        TroubleKind::JobsWaiting => ConditionKind::JobsWaiting,
        TroubleKind::IndexStalled => ConditionKind::IndexStalled,
        TroubleKind::ServiceFailing => ConditionKind::ServiceFailing,
    };
    let condition = Condition::new(kind, trouble.message);
    if trouble.stops_files { condition } else { condition.warning() }
}

/// The conditions of the server's certificate. It warns in the last tenth of its time, or in its last 30 days.
pub(super) fn certificate_conditions(certificate: &CertificateStatus, now_sec: i64) -> Vec<Condition> {
    let CertificateStatus { not_before, not_after, reload_error } = certificate;
    let margin_sec = ((not_after - not_before) / 10).min(MAX_CERTIFICATE_MARGIN_SEC);
    let advice = "put a new one into the files of --tls-cert and --tls-key, which needs no restart";
    let invalid = |problem: String| {
        let message = format!("the server's certificate {problem}, so only tokens with a pin can connect: {advice}");
        Condition::new(ConditionKind::CertificateInvalid, message)
    };
    let warning = |message: String| Condition::new(ConditionKind::CertificateExpiring, message).warning();
    let mut conditions = Vec::new();
    if now_sec > *not_after {
        conditions.push(invalid(format!("expired at {}", time_text(*not_after))));
    } else if now_sec < *not_before {
        conditions.push(invalid(format!("is not valid before {}", time_text(*not_before))));
    } else if now_sec >= not_after - margin_sec {
        conditions.push(warning(format!("the server's certificate expires at {}: {advice}", time_text(*not_after))));
    }
    if let Some(error) = reload_error {
        conditions
            .push(warning(format!("the server still presents its earlier certificate, and would not start: {error}")));
    }
    conditions
}

/// The conditions of these attachments.
pub(super) fn attachment_conditions(attachments: &[Listed]) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for attached in attachments {
        let url = &attached.spec.url;
        let target = attached.target.to_string_lossy();
        let mut report = |kind, message: String| conditions.push(Condition::new(kind, message).of_store(&target));
        if !attached.is_served {
            let why = "the daemon's log says why; fix that and mount again, or detach it";
            report(ConditionKind::AttachmentNotMounted, format!("bucket {url} is not mounted at {target}: {why}"));
        }
        if attached.waiting_files > 0 {
            let message = format!(
                "{} files in {target} could not be uploaded to {url}, and are only on this disk: the uploads are \
                 retried, and the daemon's log says why they fail",
                attached.waiting_files
            );
            report(ConditionKind::AttachmentUploadsPending, message);
        }
    }
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_failing_until_a_transfer_succeeds_or_the_failures_expire() {
        let mut trend = Trend::default();
        let start = Instant::now();
        let mut is_failing = |second, failed_tries, failures, bytes_up| {
            let traffic = StoreStats { failed_tries, failures, bytes_up, ..StoreStats::default() };
            trend.update(traffic, start + Duration::from_secs(second));
            trend.is_failing()
        };
        assert!(!is_failing(1, 1, 0, 0), "one retry is normal");
        assert!(is_failing(2, 4, 0, 0));
        assert!(!is_failing(3, 9, 0, 100), "transfers succeed again");
        assert!(is_failing(4, 9, 1, 100), "a request was refused");
        assert!(is_failing(64, 9, 1, 100));
        assert!(!is_failing(65, 9, 1, 100));
    }
}
