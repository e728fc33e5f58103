//! The overview: health, space, and the plots of the last hour.

use maud::{Html, html};
use nexus_control::format::{count, duration, size};
use nexus_control::{Health, MountStatus};
use nexus_errors::CodedResult;

use super::Query;
use crate::client::Client;
use crate::html::{Tone, card, cells, code, empty, heading, note, table, text};
use crate::plot::{Series, Unit, plot};

const THROUGHPUT: [Series; 2] =
    [("Read", |point| Some(point.read_bytes_per_sec)), ("Written", |point| Some(point.written_bytes_per_sec))];
const LATENCY: [Series; 2] = [("Mean", |point| point.mean_us), ("p99", |point| point.p99_us)];
const REQUESTS: [Series; 1] = [("All", |point| Some(point.requests_per_sec))];

pub(super) fn page(client: &Client, _: &Query) -> CodedResult<Html> {
    let (status, points) = (client.status()?, client.history.points());
    let total = status.space.total_bytes;
    let used = total.saturating_sub(status.space.available_bytes);
    let (memory, limit) = (status.memory_used_bytes, status.memory_limit_bytes);
    let content = status.zones.iter().map(|zone| zone.content_bytes).sum();
    let inodes = status.zones.iter().map(|zone| zone.inodes).sum();
    let mounts = table(["Mount point", "Access", "Transport", "Options"], status.mounts.iter().map(mount));
    let no_mounts = || empty("There is no mount to show. The plots do not count remote clients.", None);
    Ok(html! {
        (heading("Overview", format!("Nexus {}, up for {}", status.version, duration(status.uptime_sec))))
        div.tiles {
            (health(&status.health))
            (tile("Files", content, &format!("in {}", count(inodes, "inode")), None))
            (tile("Disk", used, &format!("used of {}", size(total)), Some((used, total))))
            (tile("Memory", memory, &format!("used of {}", size(limit)), Some((memory, limit))))
        }
        @for found in &status.health.conditions {
            (note(if found.is_error() { Tone::Bad } else { Tone::Warning }, &found.message))
        }
        div.plots {
            (plot("Throughput", &points, &Unit(&[" B/s", " KiB/s", " MiB/s", " GiB/s"], 1024.0), &THROUGHPUT))
            (plot("Latency", &points, &Unit(&[" µs", " ms", " s"], 1000.0), &LATENCY))
            (plot("Requests", &points, &Unit(&["/s", "k/s", "M/s"], 1000.0), &REQUESTS))
        }
        (card("Mounts", mounts.unwrap_or_else(no_mounts)))
    })
}

fn health(health: &Health) -> Html {
    let (tone, state, detail) = match (health.problems.len() as u64, health.conditions.len() as u64) {
        (0, 0) => (Tone::Good, "Healthy", "no errors or warnings".to_owned()),
        (0, warnings) => (Tone::Warning, "Working", format!("with {}", count(warnings, "warning"))),
        (errors, _) => (Tone::Bad, "Unhealthy", count(errors, "error")),
    };
    card("Health", html! { strong.(tone) { (state) } p { (detail) } })
}

fn tile(title: &str, bytes: u64, detail: &str, usage: Option<(u64, u64)>) -> Html {
    let content = html! {
        strong { (size(bytes)) }
        p { (detail) }
        @if let Some((used, total)) = usage { progress value=(used) max=(total) aria-label={ (title) " in use" } {} }
    };
    card(title, content)
}

fn mount(mount: &MountStatus) -> [Html; 4] {
    let access = if mount.read_only { "read-only" } else { "read and write" };
    let options = if mount.options.is_empty() { "defaults" } else { &mount.options };
    cells![code(&mount.target), access, mount.transport, text(options)]
}
