//! Queries a daemon through the `--json` output of `status`, `zone ls` and `zone status`.

use std::path::PathBuf;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::failure::{Check, During, fail};
use crate::mount::Mount;

/// The output of `zone ls`.
#[derive(Deserialize, Debug)]
pub struct ZoneList {
    /// The zones that the node is a member of.
    pub zones: Vec<Zone>,
    /// The zones that failed to open.
    pub closed: Vec<Value>,
    /// The zones that are mounted in the volume, but that the node has not joined.
    pub elsewhere: Vec<Value>,
}

/// One node's view of a zone.
#[derive(Deserialize, Debug)]
pub struct Zone {
    /// The zone's name.
    pub name: String,
    /// Its mount points on this node.
    pub mounts: Vec<PathBuf>,
    /// This node's Raft role, such as `leader` or `follower`.
    pub role: String,
    /// Whether this node is a witness.
    pub witness: bool,
    /// When the zone was moved to the trash, in seconds since 1970.
    pub trashed_since: Option<i64>,
    /// Whether a quorum is reachable.
    pub has_quorum: bool,
    /// Whether the zone is quiescent.
    pub resting: bool,
    /// The index of the last entry in this node's log.
    pub last: Option<u64>,
    /// The bytes of log that are retained for other members.
    pub log_bytes: u64,
    /// The configured number of content replicas.
    pub replicas: u32,
    /// The under-replicated bytes that this node wrote.
    pub lacking_bytes: u64,
    /// The under-replicated bytes of all members that responded.
    pub under_replicated_bytes: u64,
    /// What is wrong with it.
    #[serde(default)]
    pub conditions: Vec<Value>,
    /// The number of blobs that members can read from a shared bucket.
    pub bucket_objects: usize,
    /// The newest command version that all members support.
    pub commands: u8,
    /// Whether members of the parent zone may join without an invitation.
    pub open: bool,
    /// The members.
    pub members: Vec<Member>,
    /// The mode.
    pub mode: Option<String>,
    /// The zone's own store, if it has one.
    pub store: Option<ZoneStore>,
}

/// One node's view of a zone's store.
#[derive(Deserialize, Debug)]
pub struct ZoneStore {
    /// The store's URL.
    pub url: String,
    /// The compression algorithm.
    pub compression: String,
    /// Whether objects are encrypted.
    pub encrypted: bool,
    /// Whether this node has approved the store.
    pub direct: bool,
    /// The names of the members that have.
    pub members_with_access: Vec<String>,
    /// The number of objects with content.
    pub objects: u64,
    /// The size of those objects.
    pub stored_bytes: u64,
    /// The bytes that only backups need.
    pub retained_bytes: u64,
    /// The bytes of all members that await upload.
    pub pending_bytes: u64,
    /// The most bytes of this node that may await upload.
    pub backlog_limit_bytes: u64,
    /// The earlier stores that still have content.
    pub moving_from: Vec<String>,
    /// The time of the newest backup, in seconds since 1970.
    pub last_backup: Option<i64>,
    /// How long backups are kept.
    pub keep_backups_seconds: u64,
    /// What is wrong with it.
    pub problem: Option<String>,
}

/// A member of a zone.
#[derive(Deserialize, Debug)]
pub struct Member {
    /// The member's id.
    pub id: String,
    /// The member's name.
    pub name: String,
    /// The addresses that it listens on.
    pub addresses: Vec<String>,
    /// Whether it votes.
    pub votes: bool,
    /// Whether it is a witness.
    pub witness: bool,
    /// Whether it is the leader.
    pub leads: bool,
    /// Whether it is the node that was queried.
    pub here: bool,
    /// The scope of its write delegation, if it holds one.
    pub alone: Option<String>,
}

impl ZoneList {
    /// Whether no zone of any kind is listed.
    pub fn is_empty(&self) -> bool {
        self.zones.is_empty() && self.closed.is_empty() && self.elsewhere.is_empty()
    }

    /// The zone called `name`, if the node is a member of it.
    pub fn get(&self, name: &str) -> Option<&Zone> {
        self.zones.iter().find(|zone| zone.name == name)
    }
}

impl Zone {
    /// Whether any content has fewer replicas than configured.
    pub fn is_under_replicated(&self) -> bool {
        self.lacking_bytes > 0 || self.under_replicated_bytes > 0
    }

    /// Whether it has a condition of this kind.
    pub fn has_condition(&self, kind: &str) -> bool {
        self.conditions.iter().any(|condition| condition.get("kind").is_some_and(|found| found == kind))
    }

    /// The member that was queried.
    pub fn own_member(&self) -> Check<&Member> {
        match self.members.iter().find(|member| member.here) {
            Some(member) => Ok(member),
            None => fail!("this node is not a member: {self:?}"),
        }
    }
}

/// The `running` object of `status`, or `Null` while no daemon responds.
pub fn volume(mount: &Mount) -> Check<Value> {
    // The exit code is ignored, because an unhealthy volume makes it non-zero.
    let output = mount.program().args(["status", "--json"]).arg(mount.point()).run()?.out;
    if output.trim().is_empty() {
        return Ok(Value::Null);
    }
    Ok(parse::<Value>(&output)?.pointer("/0/running").cloned().unwrap_or_default())
}

/// The message of a condition of this kind in `status`, if there is one.
pub fn condition(mount: &Mount, kind: &str) -> Check<Option<String>> {
    let status = volume(mount)?;
    let mut conditions = status.pointer("/health/conditions").and_then(Value::as_array).into_iter().flatten();
    let found = conditions.find(|condition| condition.get("kind").is_some_and(|found| found == kind));
    Ok(found.and_then(|condition| condition.get("message")?.as_str()).map(str::to_owned))
}

/// The errors in `status`.
pub fn problems(mount: &Mount) -> Check<Vec<String>> {
    Ok(serde_json::from_value(volume(mount)?.pointer("/health/problems").cloned().unwrap_or_default())?)
}

/// A counter of the volume's first remote store, such as `puts` or `bytes_down`.
pub fn store_counter(mount: &Mount, name: &str) -> Check<u64> {
    let status = volume(mount)?;
    let stores = status.get("stores").and_then(Value::as_array).into_iter().flatten();
    match status.get("store").into_iter().chain(stores).find_map(|store| store.get(name)?.as_u64()) {
        Some(number) => Ok(number),
        None => fail!("status has no store counter {name}: {status}"),
    }
}

/// The volume's zones, except those in the trash.
pub(crate) fn zones(mount: &Mount) -> Check<ZoneList> {
    zone_query(mount, &["ls"])
}

/// The zones in the volume's trash.
pub fn trash(mount: &Mount) -> Check<ZoneList> {
    zone_query(mount, &["ls", "--trash"])
}

/// The zone called `name`.
pub fn zone(mount: &Mount, name: &str) -> Check<Zone> {
    match <[Zone; 1]>::try_from(zone_query::<Vec<Zone>>(mount, &["status", name])?) {
        Ok([zone]) => Ok(zone),
        Err(zones) => fail!("expected one zone called {name}: {zones:?}"),
    }
}

fn zone_query<T: DeserializeOwned>(mount: &Mount, arguments: &[&str]) -> Check<T> {
    parse(&mount.program().arg("zone").args(arguments).args(["--json", "--mount"]).arg(mount.point()).ok()?)
}

/// Parses the JSON output of a command.
pub fn parse<T: DeserializeOwned>(output: &str) -> Check<T> {
    serde_json::from_str(output).during(format_args!("parsing {output}"))
}
