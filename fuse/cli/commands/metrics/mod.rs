//! `nexus-fuse metrics`: prints metrics in the Prometheus text format.

pub mod catalog;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fmt, fs};

use clap::Args;
use nexus::state::Condition;
use nexus_kernel::util::text::printable;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use super::status::{VolumeState, query_all, remote_stores};
use crate::cli::CommandResult;
use crate::cli::args::{VolumeSelector, all_mounts_by_default, typed_path};
use crate::cli::output::Format;

use catalog::{METRICS, Metric, Number, Sample, Source, flag, optional};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse metrics    # all mounts, on standard output
  nexus-fuse metrics /mnt/nexus | grep store_requests
  nexus-fuse metrics --out /var/lib/node_exporter/nexus.prom

Covers health, space, zones, and each store's requests, bytes, failures, throttling and cache hits;
docs/reference/metrics.md lists every metric. There is no port to scrape: write the file from a
timer, and let node_exporter's textfile collector read it.";

/// Print metrics in the Prometheus text format
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, mut_arg("target", all_mounts_by_default))]
pub struct MetricsArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Write to this file, replacing it atomically
    #[arg(short, long, value_name = "FILE", value_parser = typed_path(), conflicts_with = "json")]
    out: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub fn run(args: &MetricsArgs) -> CommandResult {
    let volumes = query_all(args.volume.name())?;
    match volumes.first().filter(|_| args.volume.name().is_some()) {
        Some(VolumeState::NotMounted { name }) => return Err(format!("{name} is not mounted")),
        Some(VolumeState::Foreign { name }) => {
            return Err(format!("{name} belongs to another user, and only that user can query it"));
        }
        _ => {}
    }
    let report = Report::of(&volumes);
    if args.format.json {
        return args.format.print(&[], &report.to_json());
    }
    let text = report.into_text()?;
    match &args.out {
        Some(path) => {
            write_atomically(path, &text).map_err(|error| format!("cannot write {}: {error}", path.display()))?
        }
        None => print!("{text}"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces the file by a rename, so that no reader sees it half written.
fn write_atomically(path: &Path, text: &str) -> std::io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(format!(".{}.new", std::process::id()));
    let write = || {
        fs::File::create(&new)?.write_all(text.as_bytes())?;
        fs::rename(&new, path)
    };
    write().inspect_err(|_| {
        let _ = fs::remove_file(&new);
    })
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
struct Report(Vec<Family>);

impl Report {
    fn of(volumes: &[VolumeState]) -> Report {
        let families = METRICS.iter().map(|metric| Family {
            name: metric.name,
            help: metric.help,
            kind: metric.kind(),
            series: volumes.iter().flat_map(|volume| series(metric, volume)).collect(),
        });
        Report(families.filter(|family| !family.series.is_empty()).collect())
    }

    /// Encodes the Prometheus text format. OpenMetrics would name counters without `_total` in `# TYPE` lines and end
    /// with `# EOF`, and the textfile collector would then treat the counters as untyped.
    fn into_text(self) -> Result<String, String> {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).map_err(|error| format!("cannot encode the metrics: {error}"))?;
        Ok(text)
    }

    fn to_json(&self) -> Value {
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
fn series(metric: &Metric, volume: &VolumeState) -> Vec<(Labels, Number)> {
    let (id, mount, health, status) = match volume {
        VolumeState::Running(status) => {
            let mount = status.mounts.first().map(|mount| mount.target.to_string_lossy()).unwrap_or_default();
            (&*status.volume, mount, &status.health, Some(&**status))
        }
        VolumeState::Unresponsive { name, health, .. } => ("", name.into(), health, None),
        VolumeState::NotMounted { .. } | VolumeState::Foreign { .. } | VolumeState::Remote { .. } => return Vec::new(),
    };
    let mut series = Vec::new();
    let mut add = |subject: &[(&'static str, &str)], samples: Vec<Sample>| {
        for (label, value) in samples {
            let labels = [("volume", id), ("mount", &*mount)].into_iter().chain(subject.iter().copied()).chain(label);
            series.push((labels.map(|(key, value)| (key, value.to_owned())).collect(), value));
        }
    };
    let stores = status.into_iter().flat_map(remote_stores);
    let zones = status.iter().flat_map(|status| &status.shared_zones);
    match &metric.source {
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
    use crate::control::Health;

    #[test]
    fn a_mount_whose_daemon_is_dead_is_reported_as_not_healthy() {
        let health = Health::from(vec![Condition::new(ConditionKind::DaemonUnreachable, "dead")]);
        let text = Report::of(&[VolumeState::Unresponsive {
            name: "/m\x1b".into(),
            data: None,
            problem: "dead".into(),
            health,
        }])
        .into_text()
        .unwrap();
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let own = r#"volume="",mount="/m\\x1b""#;
        let condition = format!(r#"nexus_condition{{{own},kind="daemon_unreachable",severity="error"}} 1"#);
        assert_eq!(samples, [format!("nexus_healthy{{{own}}} 0"), condition]);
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
