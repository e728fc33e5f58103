//! `nexus-fuse log --summary`: counts events, and lists their net effect.

use std::collections::BTreeMap;

use nexus_kernel::util::text::printable;
use nexus_services::api::{EventPage, RawPath};
use serde::Serialize;

use super::changes::{Changes, Kind};
use crate::output::{count, section, table};
use crate::services::time;

/// The most lines of each list in the text. The JSON is complete.
const MAX_LINES: usize = 20;
/// The most rows of counts in the text.
const MAX_COUNTS: usize = 60;

/// A summary in the making.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// By principal and operation.
    counts: BTreeMap<(String, String), u64>,
    /// By branch.
    changes: BTreeMap<Option<String>, Changes>,
    missed: u64,
    /// When the last gap was logged, in seconds since 1970.
    last_gap: Option<i64>,
}

/// What a part of the log amounts to.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Summary {
    events: u64,
    missed: u64,
    last_gap: Option<i64>,
    counts: Vec<Count>,
    created: Vec<Entry>,
    modified: Vec<Entry>,
    deleted: Vec<Entry>,
    renamed: Vec<Entry>,
    read: Vec<Entry>,
    denied: Vec<Entry>,
}

#[derive(Debug, Serialize)]
struct Count {
    principal: String,
    op: String,
    events: u64,
}

#[derive(Debug, Serialize)]
struct Entry {
    path: RawPath,
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<RawPath>,
    #[serde(skip_serializing_if = "Option::is_none")]
    branch: Option<String>,
}

impl Tally {
    /// Adds the next page of the log.
    pub(super) fn add(&mut self, page: &EventPage) {
        self.missed += page.missed;
        for event in &page.events {
            if event.op == "gap" {
                self.last_gap = Some(event.time_ns / 1_000_000_000);
            }
            *self.counts.entry((event.principal.clone(), event.op.clone())).or_default() += 1;
            self.changes.entry(event.branch.clone()).or_default().add(event);
        }
    }

    /// The summary of all pages.
    pub(super) fn finish(self) -> Summary {
        let (events, missed, last_gap) = (self.counts.values().sum(), self.missed, self.last_gap);
        let mut summary = Summary { events, missed, last_gap, ..Summary::default() };
        summary.counts.extend(self.counts.into_iter().map(|((principal, op), events)| Count { principal, op, events }));
        for (branch, changes) in self.changes {
            for (kind, path, target) in changes.finish() {
                let list = match kind {
                    Kind::Created => &mut summary.created,
                    Kind::Modified => &mut summary.modified,
                    Kind::Deleted => &mut summary.deleted,
                    Kind::Renamed => &mut summary.renamed,
                    Kind::Read => &mut summary.read,
                    Kind::Denied => &mut summary.denied,
                };
                list.push(Entry { path: RawPath(path), target: target.map(RawPath), branch: branch.clone() });
            }
        }
        summary
    }
}

impl Summary {
    /// The summary as text of bounded length.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = vec![count(self.events, "event")];
        if self.missed > 0 {
            lines.push(format!("incomplete: retention has removed {}", count(self.missed, "event")));
        }
        if let Some(gap) = self.last_gap {
            lines.push(format!("events before {} may be missing: the log has a gap", time(gap)));
        }
        let row = |count: &Count| [count.principal.clone(), count.op.clone(), count.events.to_string()];
        lines
            .extend(section(table(["PRINCIPAL", "OPERATION", "EVENTS"], self.counts.iter().take(MAX_COUNTS).map(row))));
        lines.extend(more(self.counts.len().saturating_sub(MAX_COUNTS)));
        for (title, entries) in [
            ("Created", &self.created),
            ("Modified", &self.modified),
            ("Deleted", &self.deleted),
            ("Renamed", &self.renamed),
            ("Read", &self.read),
            ("Denied", &self.denied),
        ] {
            if !entries.is_empty() {
                lines.extend([String::new(), format!("{title} ({}):", entries.len())]);
                lines.extend(list(entries));
            }
        }
        lines
    }
}

/// Lists entries. If there are too many, a directory stands for the entries below it, and the rest is counted.
fn list(entries: &[Entry]) -> Vec<String> {
    let (mut lines, mut rest) = (Vec::new(), entries);
    while let Some((first, others)) = rest.split_first().filter(|_| lines.len() < MAX_LINES) {
        let is_below = |entry: &&Entry| entry.branch == first.branch && entry.path.0.starts_with(&first.path.0);
        let below = if entries.len() > MAX_LINES { others.iter().take_while(is_below).count() } else { 0 };
        let parts = [
            Some(format!("  {}", printable(&first.path.0))),
            first.target.as_ref().map(|target| format!(" -> {}", printable(&target.0))),
            first.branch.as_ref().map(|branch| format!(" [branch {branch}]")),
            (below > 0).then(|| format!(" (and {below} below it)")),
        ];
        lines.push(parts.into_iter().flatten().collect());
        rest = others.get(below..).unwrap_or_default();
    }
    lines.extend(more(rest.len()));
    lines
}

fn more(left_out: usize) -> Option<String> {
    (left_out > 0).then(|| format!("  and {left_out} more (--json lists all)"))
}
