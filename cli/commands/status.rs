//! `nexus-fuse status`: shows the health, space, pending uploads and zones of mounted volumes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use nexus::backup::KeptSummary;
use nexus::state::{Condition, ConditionKind};
use nexus::stores::DEFAULT_STORE;
use nexus_client::{connect, find};
use nexus_control::format::rfc3339;
use nexus_control::{
    AttachmentStatus, ControlError, Health, PrivateFolder, ServerStatus, Status, Token, ZoneStoreMap, calls,
};
use nexus_errors::CodedResult;
use nexus_kernel::util::text::printable;
use nexus_mount::remote::{Info, RemoteMount};
use serde::Serialize;

use super::runs::inside;
use super::store::{describe_limits, store_table};
use super::zone::store::show;
use super::zone::{describe_offline, zone_table};
use crate::args::{VolumeSelector, all_mounts_by_default};
use crate::exit::CommandResult;
use crate::output::{Format, check_status, condition_line, count, duration, field, section, size, table, warn};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse status                 # all Nexus mounts on this machine
  nexus-fuse status /mnt/nexus      # one of them
  nexus-fuse status --server hub    # a server, and its clients
  nexus-fuse status --verbose       # with request counters and storage internals
  nexus-fuse status --json | jq     # everything, for programs

Exits with 1 if a volume is unhealthy.";

/// A daemon that takes longer is considered hung.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Show the health, space, pending uploads and zones of mounted volumes
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, mut_arg("target", all_mounts_by_default))]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    volume: VolumeSelector,
    /// Also show the daemon, request counters and storage internals
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &StatusArgs) -> CommandResult {
    let volumes = query_each(args.volume.name(), add_snapshot_space)?;
    let mut lines = volumes.iter().map(|state| describe(state, args.verbose)).collect::<Vec<_>>().join(&String::new());
    if volumes.is_empty() {
        lines.push("nothing is mounted (`nexus-fuse mount DIR` mounts the default volume)".to_owned());
    }
    let private = PrivateFolder::of_user().ok().filter(|_| args.volume.name().is_none() && !connect::has_server());
    if let Some(data) = private.map(|folder| folder.data()).filter(|data| data.exists()) {
        lines.extend([String::new(), super::runs::describe_space(&nexus_server::runs::saved_space(&data))]);
    }
    let _ = args.format.print(&lines, &volumes)?;
    Ok(check_status(volumes.iter().all(|state| match state {
        VolumeState::Running { status, .. } => status.health.ok,
        VolumeState::NotMounted { .. } | VolumeState::Foreign { .. } => true,
        VolumeState::Remote { client, .. } => client.problem.is_none() && lost_changes(client).is_none(),
        VolumeState::Unresponsive { .. } => false,
    })))
}

/// The result of querying a volume's daemon.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum VolumeState {
    /// The daemon replied.
    Running {
        #[serde(flatten)]
        status: Box<Status>,
        #[serde(skip_serializing_if = "ZoneStoreMap::is_empty")]
        zone_stores: ZoneStoreMap,
    },
    /// A remote mount, as its own daemon reports it.
    Remote {
        name: String,
        client: Info,
        #[serde(skip_serializing_if = "Option::is_none")]
        warning: Option<String>,
    },
    /// The volume is not mounted.
    NotMounted { name: String },
    /// The volume belongs to another user.
    Foreign { name: String },
    /// The volume is mounted, but its daemon is dead or hung.
    #[serde(rename = "silent")]
    Unresponsive { name: String, data: Option<PathBuf>, problem: String, health: Health },
}

impl VolumeState {
    fn running(status: Box<Status>) -> VolumeState {
        VolumeState::Running { status, zone_stores: ZoneStoreMap::new() }
    }
}

/// Queries the volume that `target` names or is inside, or else the server, or else all mounted and served volumes.
pub(super) fn query_all(target: Option<&Path>) -> CodedResult<Vec<VolumeState>> {
    query_each(target, |_, _| ())
}

/// Queries the volumes of [`query_all`], and lets `complete` add to the status of each that runs.
fn query_each(target: Option<&Path>, complete: fn(&find::Volume, &mut Status)) -> CodedResult<Vec<VolumeState>> {
    if inside::is_cut_off() && !target.is_some_and(find::is_data_dir) {
        return Err(inside::refusal());
    }
    // A path on another file system counts as the directory around that.
    let around = |path: &Path| find::around(path).or_else(|| RemoteMount::around(path).map(find::Volume::of_remote));
    let containing = |path: &Path| path.canonicalize().ok()?.ancestors().find_map(around);
    let remote = || RemoteMount::all().into_iter().map(find::Volume::of_remote).collect();
    let mut volumes = match target {
        Some(_) if !connect::server_flags().server.is_empty() => vec![find::by_name(target, None)?],
        Some(path) => vec![find::by_name(target, None).or_else(|error| containing(path).ok_or(error))?],
        None if connect::has_server() => vec![find::Volume::OF_SERVER],
        None => [find::without_bind_mounts()?, find::served(), remote()].concat(),
    };
    if volumes.is_empty() && find::shared_socket().is_some() {
        volumes.push(find::Volume { data: None, mount: None });
    }
    // A daemon reports all its mounts at once.
    let mut states = volumes.iter().map(query).collect::<Result<Vec<_>, _>>()?;
    // A named remote mount also stands for its server, which answers only operators.
    if let [volume] = volumes.as_slice()
        && target.is_some()
        && matches!(states.first(), Some(VolumeState::Remote { client: Info { problem: None, .. }, .. }))
    {
        states.extend(volume.status(TIMEOUT).ok().map(VolumeState::running));
    }
    let mut seen = std::collections::HashSet::new();
    let mut distinct = Vec::new();
    for (mut state, volume) in states.into_iter().zip(volumes.iter().cycle()) {
        if let VolumeState::Running { status, zone_stores } = &mut state {
            if !seen.insert(status.data.clone()) {
                continue;
            }
            complete(volume, status);
            if !status.shared_zones.is_empty() {
                match show::stores_of(volume) {
                    Ok(stores) => *zone_stores = stores,
                    Err(problem) => warn(&format!("cannot query the zones' stores of {}: {problem}", volume.name())),
                }
            }
        }
        distinct.push(state);
    }
    Ok(distinct)
}

fn add_snapshot_space(volume: &find::Volume, status: &mut Status) {
    match volume.call_within(calls::snapshot_space(), TIMEOUT) {
        Ok(space) => status.snapshots = Some(space),
        Err(_) if volume.private_folder().is_some() => {}
        Err(problem) => warn(&format!("cannot measure the snapshots of {}: {problem}", volume.name())),
    }
}

/// The space that snapshots hold, if there are any, with advice if that is more than is left on the disk.
fn snapshot_lines(status: &Status) -> Vec<String> {
    let Some(space) = status.snapshots.filter(|space| space.snapshots + space.bases > 0) else { return Vec::new() };
    let mut line = format!(
        "{}{} held by {}",
        if space.is_partial { "at least " } else { "" },
        size(space.held_bytes),
        count(space.snapshots as u64, "snapshot")
    );
    if space.bases > 0 {
        line += &format!(" and {} of branches or offline work", count(space.bases as u64, "base"));
    }
    if let Some(age) = space.measured_seconds_ago {
        line += &format!(", as measured {} ago", duration(age));
    }
    let mut lines = vec![field("Snapshots", line)];
    if status.store.is_none() && space.held_bytes > status.space.available_bytes {
        let advice = "snapshots hold more than is free: see `nexus-fuse snapshot ls --all`, and remove some or limit \
                      them with `snapshot auto --max-size`";
        lines.push(field("Note", advice));
    }
    lines
}

/// Fails only if the daemon refuses the caller, or a server or the shared socket cannot be reached.
fn query(volume: &find::Volume) -> CodedResult<VolumeState> {
    if volume.is_on_server() {
        return volume.status(TIMEOUT).map(VolumeState::running);
    }
    if volume.client().is_err() {
        return Ok(VolumeState::Foreign { name: volume.name() });
    }
    if let Some(remote) = volume.remote() {
        let state =
            remote.info().map(|client| VolumeState::Remote { name: volume.name(), client, warning: remote.warning() });
        return Ok(state.unwrap_or_else(|problem| unresponsive(volume, problem.to_string())));
    }
    let problem = match volume.try_call(calls::status(), TIMEOUT) {
        Ok(status) if is_left_over(volume, &status) => {
            "a daemon that died left this mount behind; mount it again, or unmount it".to_owned()
        }
        Ok(status) => return Ok(VolumeState::running(status)),

        Err(error) if error.is_denial() && Token::find().is_ok() => return Err(error.into()),
        Err(ControlError::NotOurs(_)) => return Ok(VolumeState::Foreign { name: volume.name() }),
        Err(error @ ControlError::NobodyThere(_)) if volume.shared_socket().is_some() => {
            return Err(volume.explain(error));
        }
        Err(ControlError::NobodyThere(_)) if volume.mount.is_none() => {
            return Ok(VolumeState::NotMounted { name: volume.name() });
        }
        Err(ControlError::NobodyThere(_)) => {
            "its daemon is dead or unreachable; mount the volume again to recover it".to_owned()
        }
        Err(error) => error.to_string(),
    };
    Ok(unresponsive(volume, problem))
}

fn unresponsive(volume: &find::Volume, problem: String) -> VolumeState {
    let health = Health::from(vec![Condition::new(ConditionKind::DaemonUnreachable, &problem)]);
    VolumeState::Unresponsive { name: volume.name(), data: volume.data.clone(), problem, health }
}

/// Whether the volume was found through a dead mount, while another daemon serves it.
fn is_left_over(volume: &find::Volume, status: &Status) -> bool {
    let unknown = volume.mount.as_ref().filter(|entry| status.mounts.iter().all(|mount| mount.target != entry.target));
    unknown.is_some_and(|entry| {
        matches!(rustix::fs::statfs(&entry.target), Err(rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED))
    })
}

fn describe(state: &VolumeState, verbose: bool) -> Vec<String> {
    match state {
        VolumeState::Running { status, zone_stores } if verbose => {
            [summary(status, zone_stores), internals(status)].concat()
        }
        VolumeState::Running { status, zone_stores } => summary(status, zone_stores),
        VolumeState::Remote { name, client, warning } => {
            let state = match (&client.problem, lost_changes(client)) {
                (Some(_), _) => "DISCONNECTED",
                (None, Some(_)) => "UNHEALTHY",
                (None, None) => "connected",
            };
            let mut lines = vec![format!("{name}: {state}")];
            lines.extend(client.problem.iter().map(|problem| field("Error", problem)));
            lines.extend(warning.iter().map(|warning| field("Warning", warning)));
            let is_waiting = client.delegation.as_ref().is_some_and(|it| it.has_unconfirmed && it.lost.is_none());
            if is_waiting && client.problem.is_some() {
                lines.push(field("Warning", "the server has not confirmed all changes, and unmounting may lose them"));
            }
            lines.push(field("Server", format!("{}, as {}", client.server, client.principal)));
            lines.extend(lost_changes(client).map(|why| field("Error", format!("changes are lost: {why}"))));
            lines.extend(client.workspace.iter().map(|workspace| field("Shows", workspace)));
            lines.push(field("Directory", client.subdir.display()));
            lines.extend(client.delegation.iter().map(|delegation| match &delegation.refusal {
                _ if delegation.is_held => field("Delegation", "held"),
                _ if delegation.lost.is_some() => field("Delegation", "ended: mount again to make further changes"),
                Some(refusal) => field("Delegation", format!("not held: at the last attempt, {refusal}")),
                None => field("Delegation", "not held: the next call asks for it"),
            }));
            lines
        }
        VolumeState::Foreign { name } => {
            vec![format!("{name}: belongs to another user, and only that user can query it")]
        }
        VolumeState::NotMounted { name } => vec![format!("{name}: not mounted")],
        VolumeState::Unresponsive { name, data, problem, .. } => {
            let mut lines = vec![format!("{name}: UNHEALTHY"), field("Error", problem)];
            lines.extend(data.iter().map(|data| field("Data", data.display())));
            lines
        }
    }
}

/// Why changes of a remote mount were lost after they had been reported as done, if any were.
fn lost_changes(client: &Info) -> Option<&str> {
    client.delegation.as_ref()?.lost.as_deref()
}

/// What a user cares about: health, space, pending uploads, stores, buckets and zones.
fn summary(status: &Status, zone_stores: &ZoneStoreMap) -> Vec<String> {
    let Health { ok, problems, conditions } = &status.health;
    let health = if *ok { "healthy" } else { "UNHEALTHY" };
    let mut lines = Vec::new();
    for mount in &status.mounts {
        lines.push(format!("{}: {health}{}", mount.target.display(), if mount.read_only { ", read-only" } else { "" }));
    }
    if status.mounts.is_empty() {
        lines.push(format!("{}: {health}", printable(&status.data)));
    }
    lines.extend(problems.iter().map(|problem| field("Error", problem)));
    lines.extend(conditions.iter().filter(|condition| !condition.is_error()).map(condition_line));
    for zone in &status.shared_zones {
        lines.extend(
            zone.offline.iter().map(|work| field("Zone", format!("{}: {}", zone.name, describe_offline(work)))),
        );
    }
    lines.extend(status.elsewhere.iter().map(|zone| field("Note", zone.advice())));

    let inodes = status.zones.iter().map(|zone| zone.inodes).sum();
    let counted: u64 = status.zones.iter().map(|zone| zone.content_bytes).sum();
    let used = counted.saturating_sub(status.snapshots.map_or(0, |space| space.recounted_bytes));
    let bound = if status.snapshots.is_some_and(|space| space.is_partial) { "at most " } else { "" };
    lines.push(field("Used", format!("{bound}{} in {}", size(used), count(inodes, "inode"))));
    lines.extend(snapshot_lines(status));
    let (available, total) = (size(status.space.available_bytes), size(status.space.total_bytes));
    lines.push(field("Local disk", format!("{available} available of {total}")));
    lines.extend(uploads(status).map(|uploads| field("Uploads", uploads)));
    if status.backup.is_none() && status.store.is_none() && status.stores.iter().any(|store| !store.volatile) {
        lines.push(field(
            "Backup",
            "none, so the stores alone cannot restore it (see `nexus-fuse store set --backups`)",
        ));
    }
    if let Some(shown) = status.backup.as_ref().and_then(|backup| backup.shown.as_ref()) {
        lines
            .push(field("Backup", format!("this is {} as of {}", printable(&shown.url), rfc3339(shown.backup.time()))));
    } else if let Some(backup) = &status.backup {
        let age = backup.age_sec.map_or("none yet".to_owned(), |age| format!("{} old", duration(age)));
        let late = match backup.late_store.as_deref() {
            Some(store) if store == backup.store.as_deref().unwrap_or(DEFAULT_STORE) => {
                "; the next one waits for pending uploads".to_owned()
            }
            Some(store) => format!("; omits content pending upload to store {store}"),
            None => String::new(),
        };
        let left_out = match backup.zones_left_out.join(", ") {
            names if names.is_empty() => names,
            names => format!("; without zone {} (see `nexus-fuse zone backup`)", printable(&names)),
        };
        lines.push(field("Backup", age + &late + &left_out));
        lines.extend(backup.kept.as_ref().and_then(kept_line));
    }
    for zone in &status.shared_zones {
        if let Some(store) = zone_stores.get(&zone.id) {
            lines.push(field("Zone store", format!("{}: {}", zone.name, show::summary(store))));
        }
    }
    lines.push(field("Data", status.data.display()));
    lines.extend(status.server.iter().flat_map(server_lines));

    lines.extend(section(store_table(status.store.iter().chain(&status.stores))));
    lines.extend(section(table(
        ["BUCKET", "ATTACHED AT", "STATE", "PENDING", "LIMITS"],
        status.attachments.iter().map(attachment_row),
    )));
    lines.extend(section(zone_table(&status.shared_zones, &[], &[])));
    lines
}

fn kept_line(kept: &KeptSummary) -> Option<String> {
    let since = rfc3339(nexus_kernel::Timestamp { sec: kept.oldest?, nsec: 0 });
    let rule = match (kept.takeover_seconds, kept.keep_seconds) {
        (Some(sec), _) => format!("all from before the takeover for another {}", duration(sec)),
        (None, 0) => "only the newest (see --keep-backups)".to_owned(),
        (None, sec) if kept.is_default => format!("for up to {}", duration(sec)),
        (None, sec) => crate::backup_args::describe_keep(sec, &kept.keep_tiers),
    };
    let damaged = if kept.damaged > 0 { format!(" ({} damaged)", kept.damaged) } else { String::new() };
    let backups = count(kept.count, "backup") + &damaged;
    Some(field(
        "Kept",
        format!("{backups} since {since}, with about {} of old content; {rule}", size(kept.old_bytes())),
    ))
}

fn server_lines(server: &ServerStatus) -> Vec<String> {
    let clients = count(server.clients.len() as u64, "client");
    let rows = server.clients.iter().map(|client| {
        let state = if client.connected { "connected" } else { "disconnected" };
        let state = client.workspace.as_ref().map_or(state.to_owned(), |workspace| format!("{state}, in {workspace}"));
        [client.principal.clone(), client.address.clone(), state, client.handles.to_string()]
    });
    let line = server.address.iter().map(|address| field("Server", format!("listening on {address}, {clients}")));
    line.chain(section(table(["CLIENT", "ADDRESS", "STATE", "HANDLES"], rows))).collect()
}

/// The upload backlog, or `None` for a volume without stores or attached buckets.
fn uploads(status: &Status) -> Option<String> {
    status.remote_stores().next()?;
    let bytes: u64 = status.store.iter().chain(&status.stores).map(|store| store.waiting_bytes).sum();
    let files: u64 = status.attachments.iter().map(|attached| attached.waiting_files as u64).sum();
    Some(match (bytes, files) {
        (0, 0) => "none pending".to_owned(),
        (_, 0) => format!("{} pending", size(bytes)),
        (0, _) => format!("{} of attached buckets pending", count(files, "file")),
        _ => format!("{} and {} of attached buckets pending", size(bytes), count(files, "file")),
    })
}

fn attachment_row(attached: &AttachmentStatus) -> [String; 5] {
    let state = match attached {
        AttachmentStatus { mounted: false, .. } => "NOT MOUNTED",
        AttachmentStatus { read_only: true, .. } => "read-only",
        _ => "read-write",
    };
    [
        attached.url.clone(),
        attached.target.display().to_string(),
        state.to_owned(),
        count(attached.waiting_files as u64, "file"),
        describe_limits(attached.limits),
    ]
}

/// The additional output of `--verbose`.
fn internals(status: &Status) -> Vec<String> {
    let mut lines = vec![String::new()];
    for mount in &status.mounts {
        let options = if mount.options.is_empty() { "none" } else { &mount.options };
        if status.mounts.len() > 1 {
            lines.push(field("Mount", mount.target.display()));
        }
        lines.push(field("Source", format!("{} (options: {options})", mount.source)));
        let note = mount.transport_note.as_ref().map(|why| format!("; not io_uring: {why}")).unwrap_or_default();
        lines.push(field("Transport", format!("{}{note}", mount.transport)));
    }
    let Status { volume, metastore, object_store, pid, version, content, .. } = status;
    lines.push(field("Volume", format!("{volume} (metastore {metastore}, object store {object_store})")));
    lines.push(field("Daemon", format!("process {pid}, version {version}, up {}", duration(status.uptime_sec))));
    let (used, limit) = (size(status.memory_used_bytes), size(status.memory_limit_bytes));
    lines.push(field("Memory", format!("{used} in use, limit {limit}")));
    let segments = format!("{} in {}", size(content.segment_bytes), count(content.segments, "segment"));
    let blobs = format!("{} in {}", size(content.blob_bytes), count(content.blobs, "blob"));
    lines.push(field("Content", format!("{segments}, {blobs}; {} live", size(content.live_bytes))));
    if !status.services.is_empty() {
        lines.push(field("Services", status.services.join(", ")));
    }

    let with_size = |number: u64, bytes| format!("{number} ({})", size(bytes));
    let requests = status.remote_stores().map(|store| {
        [
            store.name.clone(),
            with_size(store.puts, store.bytes_up),
            with_size(store.gets, store.bytes_down),
            store.heads.to_string(),
            store.lists.to_string(),
            store.deletes.to_string(),
            store.failures.to_string(),
        ]
    });
    lines.extend(section(table(["STORE", "PUT", "GET", "HEAD", "LIST", "DELETE", "FAILED"], requests)));
    let delays = status.remote_stores().map(|store| {
        [
            store.name.clone(),
            with_size(store.cache_hits, store.cache_hit_bytes),
            with_size(store.cache_misses, store.cache_miss_bytes),
            store.failed_tries.to_string(),
            format!("{} ({})", store.throttled, duration(store.throttled_ms / 1000)),
        ]
    });
    lines.extend(section(table(["STORE", "CACHE HITS", "CACHE MISSES", "FAILED ATTEMPTS", "THROTTLED"], delays)));
    let zones = status.zones.iter().map(|zone| {
        [
            zone.index.to_string(),
            zone.inodes.to_string(),
            size(zone.content_bytes),
            zone.log_last.to_string(),
            zone.log_durable.to_string(),
            zone.log_checkpoint.to_string(),
            size(zone.log_bytes),
            size(zone.metastore_bytes),
            size(zone.pending_bytes),
        ]
    });
    lines.extend(section(table(
        ["ZONE", "INODES", "CONTENT", "LAST", "DURABLE", "CHECKPOINT", "WAL", "METASTORE", "UNFLUSHED"],
        zones,
    )));
    lines
}
