//! `nexus-fuse metrics`: figures of mounted volumes as text in the exposition format of Prometheus.
//!
//! docs/metrics.md tells of them for people; a test holds it against the table here.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::Path;

use nexus::state::Condition;
use nexus_kernel::text::printable;

use super::status::{Known, ask_all};
use crate::cli::args::MetricsArgs;
use crate::control::{AttachmentStatus, Health, SharedZoneStatus, Status, StoreStatus, ZoneMember};

/// Labels beside those that all have, and the value.
type Sample = (&'static str, f64);

/// What a figure is of.
enum Of {
    Volume(fn(&Status) -> Vec<Sample>),
    Store(fn(&StoreStatus) -> Vec<Sample>),
    /// Also reported for a mount whose daemon does not respond.
    Health(fn(&Health) -> Vec<Sample>),
    Conditions,
    StoreHealth,
    Attachment(fn(&AttachmentStatus) -> Vec<Sample>),
    Zone(fn(&SharedZoneStatus) -> Vec<Sample>),
    Member(fn(&ZoneMember) -> Vec<Sample>),
}

/// A figure: its name, with the unit in it, whether it only grows (`counter`), what it means.
struct Metric {
    name: &'static str,
    kind: &'static str,
    help: &'static str,
    of: Of,
}

const METRICS: &[Metric] = &[
    Metric {
        name: "nexus_healthy",
        kind: "gauge",
        help: "1 if all is well with the volume, else 0",
        of: Of::Health(|health| flag(health.ok)),
    },
    Metric {
        name: "nexus_condition",
        kind: "gauge",
        help: "1 for each current error or warning, by kind, severity and what it concerns",
        of: Of::Conditions,
    },
    Metric {
        name: "nexus_store_healthy",
        kind: "gauge",
        help: "1 if no error concerns the store or attached bucket, else 0",
        of: Of::StoreHealth,
    },
    Metric {
        name: "nexus_attachment_waiting_files",
        kind: "gauge",
        help: "Files of an attached bucket that could not be uploaded yet",
        of: Of::Attachment(|attached| one(number(attached.waiting_files as u64))),
    },
    Metric {
        name: "nexus_backup_age_seconds",
        kind: "gauge",
        help: "Age of the newest metadata backup, if there is one",
        of: Of::Volume(|status| optional(status.backup.as_ref().and_then(|backup| backup.age_sec))),
    },
    Metric {
        name: "nexus_zone_healthy",
        kind: "gauge",
        help: "1 if no error concerns the zone or its members, else 0",
        of: Of::Zone(|zone| flag(!zone.conditions.iter().any(Condition::is_error))),
    },
    Metric {
        name: "nexus_zone_has_quorum",
        kind: "gauge",
        help: "1 if the zone has a quorum, else 0",
        of: Of::Zone(|zone| flag(zone.has_quorum)),
    },
    Metric {
        name: "nexus_zone_under_replicated_bytes",
        kind: "gauge",
        help: "Content that has fewer copies than the zone requires",
        of: Of::Zone(|zone| one(number(zone.under_replicated_bytes))),
    },
    Metric {
        name: "nexus_zone_member_up",
        kind: "gauge",
        help: "1 if the member responds to this node, else 0",
        of: Of::Member(|member| optional(member.reachable.map(u64::from))),
    },
    Metric {
        name: "nexus_zone_member_lag_entries",
        kind: "gauge",
        help: "Log entries that the member is behind, where that is known",
        of: Of::Member(|member| optional(member.lag)),
    },
    Metric {
        name: "nexus_uptime_seconds",
        kind: "gauge",
        help: "Time since the daemon began; all counters begin with it",
        of: Of::Volume(|status| one(number(status.uptime_sec))),
    },
    Metric {
        name: "nexus_memory_used_bytes",
        kind: "gauge",
        help: "Resident memory of the daemon",
        of: Of::Volume(|status| one(number(status.memory_used_bytes))),
    },
    Metric {
        name: "nexus_disk_available_bytes",
        kind: "gauge",
        help: "Free space of the disk below the data folder",
        of: Of::Volume(|status| one(number(status.space.available_bytes))),
    },
    Metric {
        name: "nexus_inodes",
        kind: "gauge",
        help: "Files, directories and so on, of all zones",
        of: Of::Volume(|status| one(number(status.zones.iter().map(|zone| zone.inodes).sum()))),
    },
    Metric {
        name: "nexus_content_live_bytes",
        kind: "gauge",
        help: "Content that files refer to, wherever it is",
        of: Of::Volume(|status| one(number(status.content.live_bytes))),
    },
    Metric {
        name: "nexus_content_stored_bytes",
        kind: "gauge",
        help: "Content with what is dead of it: in segments on this disk, and in sealed blobs wherever they are",
        of: Of::Volume(|status| {
            let content = &status.content;
            vec![(r#"in="segments""#, number(content.segment_bytes)), (r#"in="blobs""#, number(content.blob_bytes))]
        }),
    },
    Metric {
        name: "nexus_store_requests_total",
        kind: "counter",
        help: "Requests to the store, by operation; a part of a large object is a put of its own, and what the client \
               library tries again counts once",
        of: Of::Store(|store| {
            vec![
                (r#"operation="put""#, number(store.puts)),
                (r#"operation="get""#, number(store.gets)),
                (r#"operation="head""#, number(store.heads)),
                (r#"operation="list""#, number(store.lists)),
                (r#"operation="delete""#, number(store.deletes)),
            ]
        }),
    },
    Metric {
        name: "nexus_store_bytes_total",
        kind: "counter",
        help: "Bytes of content stored (up) and fetched (down), as they are in the store",
        of: Of::Store(|store| {
            vec![(r#"direction="up""#, number(store.bytes_up)), (r#"direction="down""#, number(store.bytes_down))]
        }),
    },
    Metric {
        name: "nexus_store_request_failures_total",
        kind: "counter",
        help: "Requests that failed for good, after all tries",
        of: Of::Store(|store| one(number(store.failures))),
    },
    Metric {
        name: "nexus_store_failed_tries_total",
        kind: "counter",
        help: "Tries of requests that got no answer, or 408, 429 or 5xx; nearly all are tried again",
        of: Of::Store(|store| one(number(store.failed_tries))),
    },
    Metric {
        name: "nexus_store_throttled_requests_total",
        kind: "counter",
        help: "Requests that waited for the store's limits",
        of: Of::Store(|store| one(number(store.throttled))),
    },
    Metric {
        name: "nexus_store_throttled_seconds_total",
        kind: "counter",
        help: "How long they waited, all together",
        of: Of::Store(|store| one(number(store.throttled_ms) / 1000.0)),
    },
    Metric {
        name: "nexus_store_cache_reads_total",
        kind: "counter",
        help: "Reads of stored content, by whether the cache on this disk had all of it",
        of: Of::Store(|store| hits(store.cache_hits, store.cache_misses)),
    },
    Metric {
        name: "nexus_store_cache_read_bytes_total",
        kind: "counter",
        help: "Bytes of those reads",
        of: Of::Store(|store| hits(store.cache_hit_bytes, store.cache_miss_bytes)),
    },
    Metric {
        name: "nexus_store_cached_bytes",
        kind: "gauge",
        help: "Stored content that is kept on this disk, too",
        of: Of::Store(|store| one(number(store.cached_bytes))),
    },
    Metric {
        name: "nexus_store_waiting_bytes",
        kind: "gauge",
        help: "Content for the store that is only on this disk so far",
        of: Of::Store(|store| one(number(store.waiting_bytes))),
    },
    Metric {
        name: "nexus_store_limit_bytes_per_second",
        kind: "gauge",
        help: "The store's limits of bytes a second, where there are any",
        of: Of::Store(|store| {
            let up = store.upload_limit.map(|rate| (r#"direction="up""#, number(rate)));
            let down = store.download_limit.map(|rate| (r#"direction="down""#, number(rate)));
            up.into_iter().chain(down).collect()
        }),
    },
    Metric {
        name: "nexus_store_limit_requests",
        kind: "gauge",
        help: "The store's limit of requests at once, where there is one",
        of: Of::Store(|store| store.max_requests.map(|most| ("", f64::from(most))).into_iter().collect()),
    },
];

fn number(value: u64) -> f64 {
    value as f64
}

fn one(value: f64) -> Vec<Sample> {
    vec![("", value)]
}

fn flag(value: bool) -> Vec<Sample> {
    one(f64::from(u8::from(value)))
}

fn optional(value: Option<u64>) -> Vec<Sample> {
    value.map(|value| ("", number(value))).into_iter().collect()
}

fn hits(hits: u64, misses: u64) -> Vec<Sample> {
    vec![(r#"result="hit""#, number(hits)), (r#"result="miss""#, number(misses))]
}

/// Asks every daemon, or the one that is named; prints, or writes the file.
pub fn run(args: &MetricsArgs) -> Result<(), String> {
    let all = ask_all(args.target.as_deref())?;
    match all.first().filter(|_| args.target.is_some()) {
        Some(Known::NotMounted { name }) => return Err(format!("no daemon answers for {name}: it is not mounted")),
        Some(Known::Foreign { name }) => return Err(format!("{name} belongs to another user, who alone can ask")),
        _ => {}
    }
    let text = text(&all);
    match &args.out {
        Some(path) => write(path, &text).map_err(|error| format!("{} can't be written: {error}", path.display())),
        None => {
            print!("{text}");
            Ok(())
        }
    }
}

/// In place of the file in one step, so that nobody reads half of it.
fn write(path: &Path, text: &str) -> std::io::Result<()> {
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

fn text(all: &[Known]) -> String {
    let mut out = String::new();
    for Metric { name, kind, help, of } in METRICS {
        let mut lines = String::new();
        for (own, samples) in all.iter().flat_map(|known| series(of, known)) {
            samples.iter().for_each(|sample| line(&mut lines, name, &own, sample));
        }
        if !lines.is_empty() {
            let _ = write!(out, "# HELP {name} {help}\n# TYPE {name} {kind}\n{lines}");
        }
    }
    out
}

/// A metric's samples for one volume, grouped by the labels of what they describe.
fn series(of: &Of, known: &Known) -> Vec<(String, Vec<Sample>)> {
    let (own, health, status) = match known {
        Known::Running(status) => {
            let mount = status.mounts.first().map(|mount| mount.target.to_string_lossy()).unwrap_or_default();
            (labels(&[("volume", &status.volume), ("mount", &mount)]), &status.health, Some(&**status))
        }
        Known::Silent { name, health, .. } => (labels(&[("volume", ""), ("mount", name)]), health, None),
        Known::NotMounted { .. } | Known::Foreign { .. } => return Vec::new(),
    };
    let with = |more: &[(&str, &str)]| format!("{own},{}", labels(more));
    let attachments = status.iter().flat_map(|status| &status.attachments);
    let stores = status.iter().flat_map(|status| status.store.iter().chain(&status.stores));
    let stores = stores.chain(attachments.clone().map(|attached| &attached.store));
    let zones = status.iter().flat_map(|status| &status.shared_zones);
    let zone_labels = |zone: &SharedZoneStatus| with(&[("zone", &zone.name), ("zone_id", &zone.id)]);
    match of {
        Of::Health(of) => vec![(own.clone(), of(health))],
        Of::Conditions => {
            let unique: BTreeSet<String> = health.conditions.iter().map(condition_labels).collect();
            unique.into_iter().map(|more| (format!("{own},{more}"), one(1.0))).collect()
        }
        Of::Volume(of) => status.iter().map(|status| (own.clone(), of(status))).collect(),
        Of::Store(of) => stores.map(|store| (with(&[("store", &store.name)]), of(store))).collect(),
        Of::StoreHealth => {
            let is_healthy = |name| !health.conditions.iter().any(|c| c.is_error() && c.store.as_ref() == Some(name));
            stores.map(|store| (with(&[("store", &store.name)]), flag(is_healthy(&store.name)))).collect()
        }
        Of::Attachment(of) => attachments.map(|found| (with(&[("store", &found.store.name)]), of(found))).collect(),
        Of::Zone(of) => zones.map(|zone| (zone_labels(zone), of(zone))).collect(),
        Of::Member(of) => {
            let members = zones.flat_map(|zone| zone.members.iter().map(move |member| (zone, member)));
            let member_labels = |member: &ZoneMember| labels(&[("member", &member.name), ("member_id", &member.id)]);
            members
                .map(|(zone, member)| (format!("{},{}", zone_labels(zone), member_labels(member)), of(member)))
                .collect()
        }
    }
}

fn condition_labels(condition: &Condition) -> String {
    let Condition { store, zone, zone_id, member, member_id, .. } = condition;
    let severity = if condition.is_error() { "error" } else { "warning" };
    let mut all = vec![("kind", condition.kind.as_str()), ("severity", severity)];
    let subjects =
        [("store", store), ("zone", zone), ("zone_id", zone_id), ("member", member), ("member_id", member_id)];
    all.extend(subjects.into_iter().filter_map(|(label, value)| Some((label, value.as_deref()?))));
    labels(&all)
}

fn labels(pairs: &[(&str, &str)]) -> String {
    pairs.iter().map(|(label, value)| format!("{label}=\"{}\"", escape(value))).collect::<Vec<_>>().join(",")
}

fn line(out: &mut String, name: &str, own: &str, (labels, value): &Sample) {
    let comma = if labels.is_empty() { "" } else { "," };
    let _ = writeln!(out, "{name}{{{own}{comma}{labels}}} {value}");
}

/// A label's value as the format wants it.
fn escape(text: &str) -> String {
    // The format can escape a line feed, but no other control character.
    let lines = text.split('\n').map(|line| printable(line).to_string().replace('\\', "\\\\").replace('"', "\\\""));
    lines.collect::<Vec<_>>().join("\\n")
}

#[cfg(test)]
mod tests {
    use nexus::state::ConditionKind;

    use super::*;

    #[test]
    fn each_figure_is_told_of() {
        let told = include_str!("../../../docs/metrics.md");
        for metric in METRICS {
            let row = format!("| `{}` | {} |", metric.name, metric.kind);
            assert!(told.contains(&row), "docs/metrics.md has no line {row}");
            assert!(metric.kind != "counter" || metric.name.ends_with("_total"), "{}", metric.name);
        }
    }

    #[test]
    fn each_kind_of_condition_is_documented() {
        for kind in ConditionKind::ALL {
            assert!(include_str!("../../../docs/metrics.md").contains(&format!("| `{}` |", kind.as_str())), "{kind:?}");
        }
    }

    #[test]
    fn a_mount_whose_daemon_is_dead_is_reported_as_not_healthy() {
        let health = Health::from(vec![Condition::new(ConditionKind::DaemonUnreachable, "dead")]);
        let text = text(&[Known::Silent { name: "/m\x1b".into(), data: None, problem: "dead".into(), health }]);
        let samples: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let own = r#"volume="",mount="/m\\x1b""#;
        let condition = format!(r#"nexus_condition{{{own},kind="daemon_unreachable",severity="error"}} 1"#);
        assert_eq!(samples, [format!("nexus_healthy{{{own}}} 0"), condition]);
    }

    #[test]
    fn lines_are_as_prometheus_reads_them() {
        let mut out = String::new();
        line(&mut out, "nexus_x_total", "store=\"a\"", &(r#"operation="put""#, 3.0));
        line(&mut out, "nexus_x_total", "store=\"a\"", &("", 12_345_678_901.0));
        line(&mut out, "nexus_y", &format!("mount=\"{}\"", escape("/a\"b\\c\n")), &("", 0.25));
        assert_eq!(
            out,
            "nexus_x_total{store=\"a\",operation=\"put\"} 3\nnexus_x_total{store=\"a\"} 12345678901\n\
             nexus_y{mount=\"/a\\\"b\\\\c\\n\"} 0.25\n"
        );
    }
}
