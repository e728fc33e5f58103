//! The page of stores, zones and quotas.

use maud::{Html, html};
use nexus_control::format::{count, size};
use nexus_control::{QuotaStatus, SharedZoneStatus, StoreStatus, ZoneMember};
use nexus_errors::CodedResult;

use super::Query;
use crate::client::Client;
use crate::html::{Tone, badge, card, cells, code, empty, facts, heading, note, table, text};

const NO_STORES: &str = "All content is on the local disk. Add a store to keep some of it in a bucket.";
const NO_ZONES: &str = "No zones to show. Share a directory to replicate it to other machines.";
const NO_QUOTAS: &str = "No quotas to show. Set one to stop a directory from filling the disk.";

pub(super) fn page(client: &Client, _: &Query) -> CodedResult<Html> {
    let status = client.status()?;
    let conditions = status.health.conditions.iter().filter(|found| found.store.is_some() || found.zone.is_some());
    Ok(html! {
        (heading("Storage", "Stores, zones and quotas. Requests are counted since the daemon started."))
        @for found in conditions { (note(if found.is_error() { Tone::Bad } else { Tone::Warning }, &found.message)) }
        @for one in status.remote_stores() { (store(one)) }
        @if status.remote_stores().next().is_none() {
            (card("Stores", empty(NO_STORES, Some("store add NAME s3://BUCKET/PREFIX"))))
        }
        @for one in &status.shared_zones { (zone(one)) }
        @if status.shared_zones.is_empty() { (card("Zones", empty(NO_ZONES, Some("share DIR")))) }
        @for unjoined in &status.elsewhere {
            (note(Tone::Plain, &format!("This node has not joined zone {} at {}.", unjoined.name, text(&unjoined.path))))
        }
        (card("Quotas", quotas(client)))
    })
}

/// A failure stays within the card, since this page is needed most when a zone has failed.
fn quotas(client: &Client) -> Html {
    match client.quotas() {
        Ok(all) => table(["Directory or branch", "Size", "Inodes"], all.iter().map(quota))
            .unwrap_or_else(|| empty(NO_QUOTAS, Some("quota set DIR --size 10G"))),
        Err(problem) => note(Tone::Bad, &problem.to_string()),
    }
}

fn quota(quota: &QuotaStatus) -> [Html; 3] {
    let usage = |used: u64, limit: Option<u64>, show: fn(u64) -> String| {
        html! {
            (show(used))
            @if let Some(limit) = limit { " of " (show(limit)) " " @if used >= limit { (badge(Tone::Bad, "full")) } }
        }
    };
    let name = match (&quota.branch, &quota.directory) {
        (Some(branch), _) => html! { "Branch " (text(branch)) },
        (None, directory) => directory.as_ref().map(|dir| code(&dir.0)).unwrap_or_default(),
    };
    [
        name,
        usage(quota.used_bytes, quota.limit_bytes, size),
        usage(quota.used_inodes, quota.limit_inodes, |count| count.to_string()),
    ]
}

fn store(store: &StoreStatus) -> Html {
    let failures = badge(if store.failures > 0 { Tone::Bad } else { Tone::Plain }, store.failures);
    let requests = cells![store.gets, store.puts, store.heads, store.lists, store.deletes, store.throttled, failures];
    let requests = table(["GET", "PUT", "HEAD", "LIST", "DELETE", "Throttled", "Failed"], [requests].into_iter());
    let [backlog, cached, up, down] =
        [store.waiting_bytes, store.cached_bytes, store.bytes_up, store.bytes_down].map(size);
    let labels = ["Location", "Upload backlog", "Cached", "Uploaded", "Downloaded"];
    let facts = facts(labels, cells![code(&store.url), backlog, cached, up, down]);
    card(&format!("Store {}", store.name), html! { (facts) (requests.unwrap_or_default()) })
}

fn zone(zone: &SharedZoneStatus) -> Html {
    let state = match &zone.offline {
        _ if zone.removed => badge(Tone::Bad, "removed"),
        _ if zone.trashed_since.is_some() => badge(Tone::Warning, "in the trash"),
        Some(work) => badge(Tone::Warning, format!("offline, {}", count(work.changes, "change"))),
        None if zone.has_quorum => badge(Tone::Good, "has quorum"),
        None => badge(Tone::Bad, "no quorum"),
    };
    let places = html! { @for place in &zone.places { (code(place)) " " } };
    let facts = facts(
        ["Directory", "State", "Mode", "Replicas", "Under-replicated", "Conflicts"],
        cells![places, state, zone.mode, zone.replicas, size(zone.under_replicated_bytes), zone.conflicts],
    );
    let members = table(["Member", "Role", "State", "Log lag", "Addresses"], zone.members.iter().map(member));
    card(&format!("Zone {}", zone.name), html! { (facts) (members.unwrap_or_default()) })
}

fn member(member: &ZoneMember) -> [Html; 5] {
    let role = match member {
        ZoneMember { leads: true, .. } => "leader",
        ZoneMember { witness: true, .. } => "witness",
        ZoneMember { votes: true, .. } => "voter",
        _ => "learner",
    };
    let state = match member.reachable {
        _ if member.here => badge(Tone::Good, "this node"),
        Some(true) => badge(Tone::Good, "reachable"),
        Some(false) => badge(Tone::Bad, "unreachable"),
        None => badge(Tone::Plain, "not probed"),
    };
    let lag = member.lag.map(|lag| lag.to_string()).unwrap_or_default();
    cells![text(&member.name), role, state, lag, code(&member.addresses.join(", "))]
}
