//! `nexus-fuse status`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use nexus::config::ByteSize;
use nexus::state::{Condition, ConditionKind};
use nexus::stores::DEFAULT_STORE;
use nexus_kernel::text::printable;
use serde::Serialize;

use crate::cli::args::StatusArgs;
use crate::cli::find;
use crate::control::{ControlError, Health, Reply, Request, Status, StoreStatus};

/// A daemon answers this at once, or something is wrong with it.
const PATIENCE: Duration = Duration::from_secs(10);

/// Appends a formatted line.
macro_rules! push {
    ($lines:expr, $($format:tt)*) => { $lines.push(format!($($format)*)) };
}
pub(super) use push;

/// What is known of a volume.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Known {
    /// Its daemon said this.
    Running(Box<Status>),
    /// It is not mounted.
    NotMounted { name: String },
    /// It belongs to another user, who alone can ask its daemon.
    Foreign { name: String },
    /// It is mounted, but its daemon cannot be asked.
    Silent { name: String, data: Option<PathBuf>, problem: String, health: Health },
}

/// Asks every daemon, or the one that is named; prints, and answers the exit status: 0 if
/// all is well.
pub fn run(args: &StatusArgs) -> Result<ExitCode, String> {
    let known = ask_all(args.target.as_deref())?;
    if args.json {
        let text = serde_json::to_string_pretty(&known).map(json_text).map_err(|error| error.to_string())?;
        println!("{text}");
    } else if known.is_empty() {
        println!("nothing is mounted (nexus-fuse mount DIR mounts the default volume)");
    } else {
        let texts: Vec<String> = known.iter().map(describe).collect();
        print!("{}", texts.join("\n"));
    }
    let well = known.iter().all(|known| match known {
        Known::Running(status) => status.health.ok,
        Known::NotMounted { .. } | Known::Foreign { .. } => true,
        Known::Silent { .. } => false,
    });
    Ok(if well { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Asks the volume that `target` names or lies in, or else all that are mounted.
pub(super) fn ask_all(target: Option<&Path>) -> Result<Vec<Known>, String> {
    let containing = |path| find::containing_zones(path).map(|(volume, _)| volume);
    let volumes = match target {
        Some(path) => vec![find::by_name(target, None).or_else(|error| containing(path).map_err(|_| error))?],
        None => find::mounted()?,
    };
    Ok(volumes.iter().map(ask).collect())
}

fn ask(volume: &find::Volume) -> Known {
    if volume.data.is_none() {
        return Known::Foreign { name: volume.name() };
    }
    let problem = match volume.ask(&Request::Status, PATIENCE) {
        Ok(Reply::Status(status)) => return Known::Running(status),
        Ok(other) => find::unexpected(&other),
        Err(ControlError::NotOurs(_)) => return Known::Foreign { name: volume.name() },
        Err(ControlError::NobodyThere(_)) if volume.mount.is_none() => {
            return Known::NotMounted { name: volume.name() };
        }
        Err(ControlError::NobodyThere(_)) => {
            "its daemon is dead or out of reach; mounting the volume again recovers it".to_owned()
        }
        Err(error) => error.to_string(),
    };
    let health = Health::from(vec![Condition::new(ConditionKind::DaemonUnreachable, &problem)]);
    Known::Silent { name: volume.name(), data: volume.data.clone(), problem, health }
}

fn describe(known: &Known) -> String {
    let lines = match known {
        Known::Running(status) => describe_running(status),
        Known::Foreign { name } => vec![format!("{name}: belongs to another user, who alone can ask its daemon")],
        Known::NotMounted { name } => vec![format!("{name}: not mounted")],
        Known::Silent { name, data, problem, .. } => {
            let data = data.as_ref().map(|data| format!("  data       {}", data.display()));
            std::iter::once(format!("{name}: NOT WELL: {problem}")).chain(data).collect()
        }
    };
    text_lines(&lines) + "\n"
}

/// Joins lines for printing. Each is escaped, so that no name in it can forge a line or drive the terminal.
pub(super) fn text_lines(lines: &[String]) -> String {
    lines.iter().map(|line| printable(line).to_string()).collect::<Vec<_>>().join("\n")
}

/// Escapes the control characters that JSON allows raw in strings. The values stay the same.
pub(super) fn json_text(json: String) -> String {
    let is_unsafe = |c: char| c >= '\x7f' && printable(c.encode_utf8(&mut [0; 4])).to_string().starts_with('\\');
    json.chars().map(|c| if is_unsafe(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() }).collect()
}

/// A condition as a line of `status` or `zone status`.
pub(super) fn condition_line(condition: &Condition) -> String {
    format!("  {:<10} {}", if condition.is_error() { "PROBLEM" } else { "warning" }, condition.message)
}

fn describe_running(status: &Status) -> Vec<String> {
    let mut out = Vec::new();
    let health = if status.health.ok {
        "healthy".to_owned()
    } else {
        format!("NOT WELL: {}", status.health.problems.join("; "))
    };
    for mount in &status.mounts {
        let read_only = if mount.read_only { ", read-only" } else { "" };
        push!(out, "{}: {health}{read_only}", mount.target.display());
        let options = if mount.options.is_empty() { "none" } else { &mount.options };
        push!(out, "  source     {} (options: {options})", mount.source);
    }
    // The errors are in the first line.
    out.extend(status.health.conditions.iter().filter(|condition| !condition.is_error()).map(condition_line));
    for mount in &status.mounts {
        let note = mount.transport_note.as_ref().map(|why| format!("; not io_uring: {why}")).unwrap_or_default();
        push!(out, "  transport  {}{note}", mount.transport);
    }
    push!(out, "  data       {}", status.data.display());
    push!(out, "  volume     {} ({}, {})", status.volume, status.metastore, status.object_store);
    push!(out, "  daemon     process {}, version {}, up {}", status.pid, status.version, duration(status.uptime_sec));
    push!(
        out,
        "  memory     {} in use, limit {}",
        ByteSize(status.memory_used_bytes),
        ByteSize(status.memory_limit_bytes)
    );
    push!(
        out,
        "  disk       {} available of {}",
        ByteSize(status.space.available_bytes),
        ByteSize(status.space.total_bytes)
    );
    let content = &status.content;
    push!(
        out,
        "  content    {} in {} segments, {} in {} blobs; {} of it live",
        ByteSize(content.segment_bytes),
        content.segments,
        ByteSize(content.blob_bytes),
        content.blobs,
        ByteSize(content.live_bytes)
    );
    for store in status.store.iter().chain(&status.stores) {
        let name = if store.name == DEFAULT_STORE { String::new() } else { format!("{} ", store.name) };
        push!(
            out,
            "  store      {name}{}{}: {} not there yet, {} cached here",
            store.url,
            super::store::volatile(store),
            ByteSize(store.waiting_bytes),
            ByteSize(store.cached_bytes)
        );
        if let Some(limits) = super::store::limits(store) {
            push!(out, "    limits   {limits}");
        }
        requests(&mut out, store);
        let (hits, misses) = (store.cache_hits, store.cache_misses);
        if hits + misses > 0 {
            let (here, there) = (ByteSize(store.cache_hit_bytes), ByteSize(store.cache_miss_bytes));
            push!(out, "    reads    {hits} from this disk ({here}), {misses} waited for the store ({there})");
        }
        tries(&mut out, store);
    }
    if let Some(backup) = &status.backup {
        let age = backup.age_sec.map_or("none yet".to_owned(), |age| format!("{} old", duration(age)));
        let late = match backup.late_store.as_deref() {
            Some(DEFAULT_STORE) => "; the next one waits until the store has all content".to_owned(),
            Some(store) => format!("; without what store {store} has not taken yet"),
            None => String::new(),
        };
        push!(out, "  backup     of the metadata in the store: {age}{late}");
    }
    for attached in &status.attachments {
        let read_only = if attached.read_only { ", read-only" } else { "" };
        let missing = if attached.mounted { "" } else { ", NOT MOUNTED (see the log)" };
        push!(out, "  attached   {} at {}{read_only}{missing}", attached.url, attached.target.display());
        if attached.waiting_files > 0 {
            push!(
                out,
                "  waiting    {} of its files, on this disk until the bucket takes them",
                attached.waiting_files
            );
        }
        if let Some(limits) = super::store::limits_of(attached.limits) {
            push!(out, "    limits   {limits}");
        }
        requests(&mut out, &attached.store);
        tries(&mut out, &attached.store);
    }
    for zone in &status.zones {
        push!(out, "  zone {:<5} {} inodes, {} of files", zone.index, zone.inodes, ByteSize(zone.content_bytes));
        push!(
            out,
            "    log      at {}, durable to {}, checkpoint at {}; {} on disk",
            zone.log_last,
            zone.log_durable,
            zone.log_checkpoint,
            ByteSize(zone.log_bytes)
        );
        push!(
            out,
            "    metadata {} on disk, {} waiting in memory",
            ByteSize(zone.metastore_bytes),
            ByteSize(zone.pending_bytes)
        );
    }
    for zone in &status.shared_zones {
        let up = zone.members.iter().filter(|member| member.reachable != Some(false)).count();
        let quorum = if zone.has_quorum { "" } else { ", NO QUORUM" };
        push!(out, "  shared     {}: {up} of {} members reachable{quorum}", zone.name, zone.members.len());
    }
    for zone in &status.elsewhere {
        push!(out, "  elsewhere  {}", zone.advice());
    }
    if !status.services.is_empty() {
        push!(out, "  services   {}", status.services.join(", "));
    }
    out
}

fn duration(sec: u64) -> String {
    match (sec / 86_400, sec / 3600 % 24, sec / 60 % 60, sec % 60) {
        (0, 0, 0, seconds) => format!("{seconds} s"),
        (0, 0, minutes, seconds) => format!("{minutes} min {seconds} s"),
        (0, hours, minutes, _) => format!("{hours} h {minutes} min"),
        (days, hours, _, _) => format!("{days} d {hours} h"),
    }
}

/// What a store was asked for.
fn requests(out: &mut Vec<String>, store: &StoreStatus) {
    push!(
        out,
        "    requests {} to put ({}), {} to get ({}), {} heads, {} lists, {} deletes; {} failed",
        store.puts,
        ByteSize(store.bytes_up),
        store.gets,
        ByteSize(store.bytes_down),
        store.heads,
        store.lists,
        store.deletes,
        store.failures
    );
}

/// What had to wait, or to be tried again.
fn tries(out: &mut Vec<String>, store: &StoreStatus) {
    if store.throttled + store.failed_tries > 0 {
        let waited = duration(store.throttled_ms / 1000);
        let (throttled, failed) = (store.throttled, store.failed_tries);
        push!(out, "    tries    {failed} failed; {throttled} requests waited {waited} for the limits");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_forge_lines_or_drive_the_terminal() {
        let name = "a\n  member b\x1b[2J\x7f\u{9b}\u{202e}é";
        let lines = [name.to_owned(), "next".to_owned()];
        assert_eq!(text_lines(&lines), "a\\n  member b\\x1b[2J\\x7f\\u{9b}\\u{202e}é\nnext");
        let json = json_text(serde_json::to_string(name).unwrap());
        assert_eq!(json, r#""a\n  member b\u001b[2J\u007f\u009b\u202eé""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), name);
    }

    #[test]
    fn durations_are_told_in_two_units() {
        for (sec, text) in [(5, "5 s"), (65, "1 min 5 s"), (3_700, "1 h 1 min"), (90_000, "1 d 1 h")] {
            assert_eq!(duration(sec), text);
        }
    }
}
