//! Reads the log in pages, for subscribers.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sea_query::ExprTrait;

use super::chain::{self, PAGE, Stored};
use super::{AuditLog, EventLog};
use crate::agents::tenures::Tenure;
use crate::api::{Event, EventPage, RawPath};
use crate::db::column;
use crate::encoding::is_denied_connection;
use crate::error::{Result, invalid, refused};
use crate::event_bus::Topic;
use crate::host::{MountMap, join};
use crate::principal::Principal;
use crate::tree::FileKey;
use crate::util::hex;

/// How often a waiting subscriber looks at this node's journals.
const WAIT_STEP: Duration = Duration::from_millis(50);
/// How often it asks the record store, if the bus has not announced events.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(30);
/// A page ends after this many bytes of paths and details.
const PAGE_BYTES: usize = 1 << 20;

/// Says whether a view shows a file, given as its key and its path at the time.
type IsVisible<'a> = dyn Fn(&FileKey, &Path) -> bool + 'a;

/// Which events a reader gets. Empty lists select everything.
pub(crate) struct Selection<'a> {
    pub principals: Vec<String>,
    /// Further principals, each only for a time.
    pub agents: Vec<Tenure>,
    /// Whether the grants and moves that concern `below` count too.
    pub is_related_wanted: bool,
    pub ops: &'a [String],
    pub since_sec: Option<i64>,
    /// The log counts as ending with this event.
    pub last_event: u64,
    /// A path from the volume's root.
    pub below: Option<PathBuf>,
    /// For a reader with a view.
    pub is_visible: Option<&'a IsVisible<'a>>,
}

impl Event {
    /// Whether it is a change that a view has made in a zone that was offline.
    pub fn was_offline(&self) -> bool {
        self.detail == super::OFFLINE
    }
}

/// Whether an event is a grant or a revocation at, above or below `dir`.
///
/// Such an event has its request's arguments in its detail, as in `grant path="/mnt/nexus/hr" relation="viewer"`. The path
/// is as its sender wrote it: below a mount point, or for a server's client from the root.
fn is_grant_near(event: &Stored, dir: &Path, mounts: &MountMap) -> bool {
    let is_grant = matches!(&*event.op, "admin" | "denied")
        && (event.detail.starts_with("grant ") || event.detail.starts_with("revoke "));
    let Some((_, rest)) = event.detail.split_once(" path=").filter(|_| is_grant) else { return false };
    let Some(Ok(RawPath(written))) = serde_json::Deserializer::from_str(rest).into_iter().next() else { return false };
    let on_mount = mounts.of_server.as_deref().unwrap_or(mounts).to_volume(&written);
    let path = on_mount.unwrap_or(written);
    path.starts_with(dir) || dir.starts_with(&path)
}

impl AuditLog {
    /// Returns the next selected events, and waits up to `wait` if there are none.
    pub(super) fn read(
        &self,
        selection: &Selection<'_>,
        after: Option<u64>,
        wait: Duration,
        mounts: &MountMap,
    ) -> Result<EventPage> {
        if let Some(op) = selection.ops.iter().find(|op| !Event::all_ops().contains(&op.as_str())) {
            return Err(invalid!("unknown operation {op:?}: expected one of {}", Event::all_ops().join(", ")));
        }
        let (deadline, mut after) = (Instant::now() + wait.min(MAX_WAIT), after);
        self.copy()?;
        loop {
            let (signals, asked) = (self.bus.count(Topic::Log), Instant::now());
            let page = self.page(selection, after, mounts)?;
            if !page.events.is_empty() || page.more || page.missed > 0 || asked >= deadline || !self.is_running() {
                return Ok(page);
            }
            after = Some(page.next);
            while self.bus.count(Topic::Log) == signals && Instant::now() < deadline.min(asked + POLL_INTERVAL) {
                std::thread::sleep(WAIT_STEP);
                self.copy()?;
            }
        }
    }

    /// Returns the cursor after everything that has happened on this node.
    pub(super) fn end(&self) -> Result<u64> {
        self.copy()?;
        chain::end(&mut self.db.read()?)
    }

    fn page(&self, selection: &Selection<'_>, after: Option<u64>, mounts: &MountMap) -> Result<EventPage> {
        let mut sql = self.db.read()?;
        let last = chain::end(&mut sql)?;
        if after.is_some_and(|after| after > last) {
            return Err(refused!(InvalidState, "the cursor is beyond the end of the log, which is at {last}"));
        }
        let last = std::cmp::min(last, selection.last_event);
        let since_ns = selection.since_sec.map(|sec| sec.saturating_mul(1_000_000_000));
        let start = match (after.unwrap_or(0), since_ns) {
            (0, Some(since_ns)) => {
                chain::first_since(&mut sql, since_ns)?.map_or(last, |first| first.saturating_sub(1))
            }
            (after, _) => after,
        };
        let mut query = Stored::after(start);
        query.and_where(column("seq").lte(last));
        // Whatever else is selected, a gap may hide some of it.
        let mut principals = selection.principals.clone();
        principals.extend(selection.agents.iter().map(|agent| agent.principal.clone()));
        for (name, values) in [("principal", &*principals), ("op", selection.ops)] {
            let mut wanted = column(name).is_in(values.iter().cloned()).or(column("op").eq("gap"));
            if name == "op" && values.iter().any(|op| op == "denied") {
                wanted = wanted.or(is_denied_connection());
            }
            query.and_where_option((!values.is_empty()).then_some(wanted));
        }
        // The sum keeps the database from using the index of times, and sorting all its matches for each page.
        query.and_where_option(since_ns.map(|since_ns| column("time_ns").add(0_i64).gte(since_ns)));
        let rows = sql.rows(&query, Stored::parse)?;
        let missed =
            after.map_or(Ok(0), |after| chain::removed(&mut sql).map(|removed| removed.saturating_sub(after)))?;
        let sites: HashMap<_, _> = self.tree.zone_sites()?.into_values().map(|site| (hex(site.id), site)).collect();
        let next = rows.last().filter(|_| rows.len() as u64 == PAGE).map_or(last, |row| row.seq);
        let (mut page, mut bytes) = (EventPage { next, missed, ..EventPage::default() }, 0);
        for row in rows {
            let site = sites.get(&row.zone);
            let place = |path: &[u8]| {
                let path = join(site.map_or(Path::new(&row.zone), |site| &site.path), path);
                let key = site.map(|site| FileKey { zone: site.id, ino: row.ino });
                selection.is_visible.is_none_or(|shows| key.is_some_and(|key| shows(&key, &path))).then_some(path)
            };
            let [path, target] = [&row.path, &row.target].map(|path| (!path.is_empty()).then(|| place(path)).flatten());
            let mut paths = path.iter().chain(&target);
            let is_selected = match &selection.below {
                Some(dir) if selection.is_related_wanted => {
                    let is_move = matches!(&*row.op, "rename" | "exchange");
                    paths.any(|path| path.starts_with(dir) || is_move && dir.starts_with(path))
                        || selection.is_visible.is_none() && is_grant_near(&row, dir, mounts)
                }
                Some(dir) => paths.any(|path| path.starts_with(dir)),
                None => selection.is_visible.is_none() || paths.next().is_some(),
            };
            let is_of_principal = selection.agents.is_empty()
                || selection.principals.contains(&row.principal)
                || selection.agents.iter().any(|agent| agent.covers(&row.principal, row.time_ns));
            if !(is_selected && is_of_principal) && row.op != "gap" {
                continue;
            }
            bytes += row.path.len() + row.target.len() + row.detail.len();
            let Stored { seq, node, time_ns, principal, generation, op, branch, detail, .. } = row;
            let [path, target]: [Option<RawPath>; 2] = [path, target].map(|path| Some(mounts.show(&path?)));
            let branch = Some(branch).filter(|name| !name.is_empty());
            page.events.push(Event { seq, node, time_ns, principal, generation, op, path, target, branch, detail });
            if bytes > PAGE_BYTES {
                page.next = seq;
                break;
            }
        }
        Ok(EventPage { more: page.next < last, ..page })
    }

    /// Returns whether the log has an event of a principal.
    pub(super) fn mentions(&self, principal: &Principal) -> Result<bool> {
        self.copy()?;
        let query = Stored::after(0).and_where(column("principal").eq(principal.to_string())).limit(1).take();
        Ok(self.db.read()?.row(&query, Stored::parse)?.is_some())
    }
}
