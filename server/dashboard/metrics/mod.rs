//! Turns the status of daemons into metrics, in the Prometheus text format or as JSON.

pub mod catalog;
pub mod zone_stores;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nexus::state::Condition;
use nexus_control::{Health, Status, ZoneStoreMap};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use catalog::{METRICS, Metric, Number, Sample, Source, flag, one, optional};
use zone_stores::{ZONE_STORE_METRICS, ZoneStoreMetric};

/// A volume to report on.
pub struct Subject<'a> {
    mount: Cow<'a, str>,
    health: &'a Health,
    status: Option<&'a Status>,
    zone_stores: Option<&'a ZoneStoreMap>,
}

impl<'a> Subject<'a> {
    /// A volume whose daemon has reported its status and the stores of its zones.
    pub fn running(status: &'a Status, stores: &'a ZoneStoreMap) -> Subject<'a> {
        let mount = status.mounts.first().map(|mount| mount.target.to_string_lossy()).unwrap_or_default();
        Subject { mount, health: &status.health, status: Some(status), zone_stores: Some(stores) }
    }

    /// A mount whose daemon does not respond.
    pub fn unresponsive(mount: &'a str, health: &'a Health) -> Subject<'a> {
        Subject { mount: mount.into(), health, status: None, zone_stores: None }
    }
}

type Labels = Vec<(&'static str, String)>;

/// The current values of one metric.
#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Labels, Number)>,
}

/// The metrics that currently have values.
#[derive(Debug)]
pub struct Report(Vec<Family>);

impl Report {
    pub fn of(volumes: &[Subject<'_>]) -> Report {
        let families = METRICS.iter().map(|metric| Family {
            name: metric.name,
            help: metric.help,
            kind: metric.kind(),
            series: volumes.iter().flat_map(|volume| series(metric, volume)).collect(),
        });
        let of_zone_stores = ZONE_STORE_METRICS.iter().map(|metric| Family {
            name: metric.name,
            help: metric.help,
            kind: MetricType::Gauge,
            series: volumes.iter().flat_map(|volume| zone_store_series(metric, volume)).collect(),
        });
        Report(families.chain(of_zone_stores).filter(|family| !family.series.is_empty()).collect())
    }

    /// Encodes the Prometheus text format. OpenMetrics would name counters without `_total` in `# TYPE` lines and end
    /// with `# EOF`, and the textfile collector would then treat the counters as untyped.
    pub fn into_text(self) -> CodedResult<String> {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry)
            .map_err(|error| error!(Io, "cannot encode the metrics: {error}"))?;
        Ok(text)
    }

    pub fn to_json(&self) -> Value {
        let mut all = Vec::new();
        for Family { name, kind, series, .. } in &self.0 {
            for (labels, value) in series {
                let labels: BTreeMap<_, _> = labels.iter().cloned().collect();
                all.push(json!({ "name": name, "type": kind.as_str(), "labels": labels, "value": value }));
            }
        }
        all.into()
    }
}

impl Collector for Report {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for Family { name, help, kind, series } in &self.0 {
            // The encoder appends the suffix to a counter's name.
            let mut family = encoder.encode_descriptor(name.trim_end_matches("_total"), help, None, *kind)?;
            for (labels, value) in series {
                let labels: Labels = labels.iter().map(|(key, value)| (*key, escape_controls(value))).collect();
                let mut sample = family.encode_family(&labels)?;
                match (kind, value) {
                    (_, Number::Histogram { sum, count, buckets }) => {
                        sample.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)?
                    }
                    (MetricType::Counter, Number::Whole(value)) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(value, None)?
                    }
                    (MetricType::Counter, Number::Real(value)) => {
                        sample.encode_counter::<NoLabelSet, _, u64>(value, None)?
                    }
                    (_, Number::Whole(value)) => sample.encode_gauge(value)?,
                    (_, Number::Real(value)) => sample.encode_gauge(value)?,
                }
            }
        }
        Ok(())
    }
}

/// Escapes the control characters in a label's value, except the line feed, which the encoder handles.
fn escape_controls(text: &str) -> String {
    text.split('\n').map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}

/// The values of a metric for one volume.
fn series(metric: &Metric, volume: &Subject<'_>) -> Vec<(Labels, Number)> {
    let (mount, health, status) = (&*volume.mount, volume.health, volume.status);
    let id = status.map_or("", |status| &*status.volume);
    let mut series = Vec::new();
    let mut add = |subject: &[(&'static str, &str)], samples: Vec<Sample>| {
        for (label, value) in samples {
            let labels = [("volume", id), ("mount", mount)].into_iter().chain(subject.iter().copied()).chain(label);
            series.push((labels.map(|(key, value)| (key, value.to_owned())).collect(), value));
        }
    };
    let stores = status.into_iter().flat_map(Status::remote_stores);
    let zones = status.iter().flat_map(|status| &status.shared_zones);
    let activity = status.map(|status| &status.activity);
    let operations = activity.into_iter().flat_map(|activity| &activity.operations);
    match &metric.source {
        Source::Activity(read) => activity.into_iter().for_each(|activity| add(&[], read(activity))),
        Source::Operation(read) => operations.for_each(|(name, counters)| add(&[("operation", name)], read(counters))),
        Source::OperationErrors => {
            for (name, counters) in operations {
                // A series that starts at 1 shows no increase, and an alert must see the first EIO.
                let no_eio = (!counters.errors.contains_key("EIO")).then_some(("EIO", 0));
                for (errno, count) in counters.errors.iter().map(|(errno, count)| (&**errno, *count)).chain(no_eio) {
                    add(&[("operation", name), ("errno", errno)], one(count));
                }
            }
        }
        Source::LoadedServices => {
            status.iter().flat_map(|status| &status.services).for_each(|name| add(&[("service", name)], flag(true)));
        }
        Source::Health(read) => add(&[], read(health)),
        Source::Conditions => {
            let unique: BTreeSet<_> = health.conditions.iter().map(condition_labels).collect();
            unique.iter().for_each(|labels| add(labels, flag(true)));
        }
        Source::Volume(read) => status.iter().for_each(|status| add(&[], read(status))),
        Source::Service => {
            add(&[], optional(status.and_then(|status| status.service_metrics.get(metric.name).copied())))
        }
        Source::Store(read) => stores.for_each(|store| add(&[("store", &store.name)], read(store))),
        Source::StoreHealth => {
            let is_healthy = |name| !health.conditions.iter().any(|c| c.is_error() && c.store.as_ref() == Some(name));
            stores.for_each(|store| add(&[("store", &store.name)], flag(is_healthy(&store.name))));
        }
        Source::Attachment(read) => {
            for attached in status.iter().flat_map(|status| &status.attachments) {
                add(&[("store", &attached.store.name)], read(attached));
            }
        }
        Source::Zone(read) => zones.for_each(|zone| add(&[("zone", &zone.name), ("zone_id", &zone.id)], read(zone))),
        Source::Member(read) => {
            for (zone, member) in zones.flat_map(|zone| zone.members.iter().map(move |member| (zone, member))) {
                add(
                    &[("zone", &zone.name), ("zone_id", &zone.id), ("member", &member.name), ("member_id", &member.id)],
                    read(member),
                );
            }
        }
    }
    series
}

/// The values of a metric for the stores of one volume's zones.
fn zone_store_series(metric: &ZoneStoreMetric, volume: &Subject<'_>) -> Vec<(Labels, Number)> {
    let (Some(status), Some(stores)) = (volume.status, volume.zone_stores) else { return Vec::new() };
    let mut series = Vec::new();
    for zone in &status.shared_zones {
        if let Some(value) = stores.get(&zone.id).and_then(metric.read) {
            let labels = vec![
                ("volume", status.volume.clone()),
                ("mount", volume.mount.to_string()),
                ("zone", zone.name.clone()),
                ("zone_id", zone.id.clone()),
            ];
            series.push((labels, Number::Whole(value)));
        }
    }
    series
}

fn condition_labels(condition: &Condition) -> Vec<(&'static str, &str)> {
    let Condition { store, zone, zone_id, member, member_id, .. } = condition;
    let severity = if condition.is_error() { "error" } else { "warning" };
    let mut all = vec![("kind", condition.kind.as_str()), ("severity", severity)];
    let subjects =
        [("store", store), ("zone", zone), ("zone_id", zone_id), ("member", member), ("member_id", member_id)];
    all.extend(subjects.into_iter().filter_map(|(label, value)| Some((label, value.as_deref()?))));
    all
}

#[cfg(test)]
mod tests {
    use nexus::state::ConditionKind;

    use super::*;

    #[test]
    fn a_mount_whose_daemon_is_dead_is_reported_as_not_healthy() {
        let health = Health::from(vec![Condition::new(ConditionKind::DaemonUnreachable, "dead")]);
        let text = Report::of(&[Subject::unresponsive("/m\x1b", &health)]).into_text().unwrap();
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let own = r#"volume="",mount="/m\\x1b""#;
        let condition = format!(r#"nexus_condition{{{own},kind="daemon_unreachable",severity="error"}} 1"#);
        assert_eq!(samples, [format!("nexus_healthy{{{own}}} 0"), condition]);
    }

    #[test]
    fn the_alert_rules_use_only_metrics_that_exist() {
        let rules = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/packaging/alerts.yml"));
        let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: BTreeSet<_> = words.filter(|word| word.starts_with("nexus_")).collect();
        assert!(used.len() > 10, "{used:?}");
        for name in used {
            let name = name.trim_end_matches("_bucket").trim_end_matches("_count");
            assert!(METRICS.iter().any(|metric| metric.name == name), "{name}");
        }
    }

    #[test]
    fn the_text_is_in_the_prometheus_format() {
        let store = || ("store", "a".to_owned());
        let counts = vec![
            (vec![store(), ("operation", "put".to_owned())], Number::Whole(3)),
            (vec![store()], Number::Whole(12_345_678_901)),
        ];
        let level = vec![(vec![("mount", "/a\"b\\c\n".to_owned())], Number::Real(0.25))];
        let report = Report(vec![
            Family { name: "nexus_x_total", help: "X", kind: MetricType::Counter, series: counts },
            Family { name: "nexus_y", help: "Y", kind: MetricType::Gauge, series: level },
        ]);
        assert_eq!(
            report.to_json()[1],
            json!({ "name": "nexus_x_total", "type": "counter", "labels": { "store": "a" }, "value": 12_345_678_901u64 })
        );
        assert_eq!(
            report.into_text().unwrap(),
            "# HELP nexus_x_total X\n# TYPE nexus_x_total counter\n\
             nexus_x_total{store=\"a\",operation=\"put\"} 3\nnexus_x_total{store=\"a\"} 12345678901\n\
             # HELP nexus_y Y\n# TYPE nexus_y gauge\nnexus_y{mount=\"/a\\\"b\\\\c\\n\"} 0.25\n"
        );
    }
}
