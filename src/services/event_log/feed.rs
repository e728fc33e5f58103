//! [`Feed`]: a durable position in the log, for the services that act on changes.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use sea_query::ExprTrait;

use super::causes::with_facts;
use super::chain::{self, PAGE, Stored};
use crate::api::EventFacts;
use crate::db::{Sql, column};
use crate::error::Result;
use crate::host::join;
use crate::tree::Tree;
use crate::util::hex;

/// A subscriber's cursor. The nodes that share a record store share it.
pub(crate) struct Feed(String);

/// An event, with paths from the volume's root.
#[derive(Clone)]
pub(crate) struct Change {
    pub seq: u64,
    pub time_ns: i64,
    pub principal: String,
    pub op: String,
    pub zone: [u8; 16],
    pub ino: u64,
    pub path: PathBuf,
    /// The destination of a rename.
    pub target: Option<PathBuf>,
    /// The branch in which it happened.
    pub branch: Option<String>,
    /// For people and hooks to read. Decisions use `facts`.
    pub detail: String,
    pub facts: EventFacts,
}

/// The events after a cursor.
pub(crate) struct FeedPage {
    /// Those about files in the zones that this node shows, and the gaps of those zones.
    pub changes: Vec<Change>,
    pub from: u64,
    /// The cursor after the page.
    pub to: u64,
    /// How many events the log has after the page.
    pub backlog: u64,
    /// How many events after `from` retention has removed.
    pub missed: u64,
}

impl FeedPage {
    /// Whether it may have ended because of its size.
    pub(crate) fn is_full(&self) -> bool {
        self.to - self.from >= PAGE
    }

    /// Makes one `write` of the `unlink` and `create` with which a merge, restore or undo has replaced a file, since
    /// nothing was deleted. Such events have a cause and one time. Where the `create` may be beyond the page, it counts
    /// whether the path has a file now.
    pub(crate) fn fold_replacements(&mut self, tree: &Tree) {
        let key = |change: &Change| (change.zone, change.time_ns, change.branch.clone(), change.path.clone());
        let is_patched = |change: &Change, op: &str| change.op == op && change.facts.cause.is_some();
        let keys = |op| self.changes.iter().filter(|change| is_patched(change, op)).map(key).collect::<HashSet<_>>();
        let removed = keys("unlink");
        let created = keys("create");
        let last_time = self.changes.last().filter(|_| self.is_full()).map(|change| change.time_ns);
        let has_file = |path: &Path| tree.resolve(path).is_ok_and(|found| !found.inode.is_dir());
        let is_replaced = |change: &Change| {
            created.contains(&key(change)) || last_time == Some(change.time_ns) && has_file(&change.path)
        };
        self.changes.retain(|change| !(is_patched(change, "unlink") && is_replaced(change)));
        for change in self.changes.iter_mut().filter(|change| is_patched(change, "create")) {
            if removed.contains(&key(change)) {
                "write".clone_into(&mut change.op);
            }
        }
    }
}

impl Feed {
    pub(crate) fn new(kind: &str, name: &str) -> Feed {
        Feed(format!("feed:{kind}:{name}"))
    }

    /// Starts at the end of the log.
    pub(crate) fn create(&self, sql: &mut Sql<'_>) -> Result<()> {
        chain::end(sql).and_then(|end| sql.set_counter(&self.0, end))
    }

    pub(crate) fn remove(&self, sql: &mut Sql<'_>) -> Result<()> {
        sql.delete("counters", column("name").eq(&self.0)).map(drop)
    }

    /// Returns the cursor, or `None` if the feed has been removed.
    pub(crate) fn position(&self, sql: &mut Sql<'_>) -> Result<Option<u64>> {
        sql.counter(&self.0)
    }

    /// Returns the next events, or `None` if there are none or the feed has been removed.
    pub(crate) fn read(&self, sql: &mut Sql<'_>, tree: &Tree) -> Result<Option<FeedPage>> {
        let last = chain::end(sql)?;
        let Some(from) = sql.counter(&self.0)?.filter(|from| *from < last) else { return Ok(None) };
        let rows = sql.rows(Stored::after(from).and_where(column("seq").lte(last)), Stored::parse)?;
        let to = rows.last().filter(|_| rows.len() as u64 == PAGE).map_or(last, |row| row.seq);
        let sites: HashMap<_, _> = tree.zone_sites()?.into_values().map(|site| (hex(site.id), site)).collect();
        let change = |(row, facts): (Stored, EventFacts)| {
            let site = sites.get(&row.zone)?;
            let place = |path: &[u8]| (!path.is_empty()).then(|| join(&site.path, path));
            let (path, target) = (place(&row.path)?, place(&row.target));
            let Stored { seq, time_ns, principal, op, ino, branch, detail, .. } = row;
            let branch = Some(branch).filter(|name| !name.is_empty());
            Some(Change { seq, time_ns, principal, op, zone: site.id, ino, path, target, branch, detail, facts })
        };
        let changes = with_facts(rows, tree).filter_map(change).collect();
        let missed = chain::removed(sql)?.saturating_sub(from);
        Ok(Some(FeedPage { changes, from, to, backlog: last - to, missed }))
    }

    /// Moves the cursor, unless another node has moved or removed it. Returns whether it did.
    pub(crate) fn advance(&self, sql: &mut Sql<'_>, from: u64, to: u64) -> Result<bool> {
        let is_ours = sql.counter(&self.0)? == Some(from);
        if is_ours {
            sql.set_counter(&self.0, to)?;
        }
        Ok(is_ours)
    }
}
