//! Reads the log: pages for subscribers, and the changes that an undo must know of.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_kernel::Ino;
use nexus_kernel::model::JournalEntry;
use nexus_kernel::query::journal::Touched;
use sea_query::{Expr, ExprTrait};

use super::EventLog;
use super::chain::{self, PAGE, Stored};
use crate::api::{Event, EventPage, RawPath, Verification};
use crate::db::column;
use crate::error::{Result, invalid, refused};
use crate::event_bus::Topic;
use crate::host::{MountMap, join};
use crate::principal::Principal;
use crate::tree::FileKey;
use crate::undo_types::{LoggedChange, Party};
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
pub struct Selection<'a> {
    pub principals: Vec<String>,
    pub ops: &'a [String],
    pub since_sec: Option<i64>,
    /// A path from the volume's root.
    pub below: Option<PathBuf>,
    /// For a reader with a view.
    pub is_visible: Option<&'a IsVisible<'a>>,
}

impl EventLog {
    /// Returns the next selected events, and waits up to `wait` if there are none.
    pub fn read(
        &self,
        selection: &Selection<'_>,
        after: Option<u64>,
        wait: Duration,
        mounts: &MountMap,
    ) -> Result<EventPage> {
        if let Some(op) = selection.ops.iter().find(|op| !Event::OPS.contains(&op.as_str())) {
            return Err(invalid!("unknown operation {op:?}: expected one of {}", Event::OPS.join(", ")));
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
    pub fn end(&self) -> Result<u64> {
        self.copy()?;
        chain::end(&mut self.db.read()?)
    }

    pub fn verify(&self) -> Result<Verification> {
        self.copy()?;
        chain::verify(&self.db)
    }

    fn page(&self, selection: &Selection<'_>, after: Option<u64>, mounts: &MountMap) -> Result<EventPage> {
        let mut sql = self.db.read()?;
        let last = chain::end(&mut sql)?;
        if after.is_some_and(|after| after > last) {
            return Err(refused!(InvalidState, "the cursor is beyond the end of the log, which is at {last}"));
        }
        let mut query = Stored::after(after.unwrap_or(0));
        query.and_where(column("seq").lte(last));
        // Whatever else is selected, a gap may hide some of it.
        for (name, values) in [("principal", &*selection.principals), ("op", selection.ops)] {
            let wanted = column(name).is_in(values.iter().cloned()).or(column("op").eq("gap"));
            query.and_where_option((!values.is_empty()).then_some(wanted));
        }
        query.and_where_option(selection.since_sec.map(|sec| column("time_ns").gte(sec.saturating_mul(1_000_000_000))));
        let rows = sql.rows(&query, Stored::parse)?;
        let missed =
            after.map_or(Ok(0), |after| chain::removed(&mut sql).map(|removed| removed.saturating_sub(after)))?;
        let sites: HashMap<_, _> = self.tree.zone_sites()?.into_values().map(|site| (hex(&site.id), site)).collect();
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
                Some(dir) => paths.any(|path| path.starts_with(dir)),
                None => selection.is_visible.is_none() || paths.next().is_some(),
            };
            if !is_selected && row.op != "gap" {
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

    /// Returns whether a user or agent may have changed a zone. The position is as in [`EventLog::changes`].
    pub fn has_view_changes(&self, zone: &[u8; 16], (after, first_entry): (u64, u64)) -> Result<bool> {
        let is_view = column("principal").ne(Principal::Owner.to_string());
        let query = Stored::after(after).and_where(changes_of(zone, first_entry).and(is_view)).limit(1).take();
        Ok(self.db.read()?.row(&query, Stored::parse)?.is_some())
    }

    /// Returns whether the log has an event of a principal.
    pub fn mentions(&self, principal: &Principal) -> Result<bool> {
        self.copy()?;
        let query = Stored::after(0).and_where(column("principal").eq(principal.to_string())).limit(1).take();
        Ok(self.db.read()?.row(&query, Stored::parse)?.is_some())
    }

    /// Returns what has changed in a zone from its journal entry `first_entry` on, all of which follow the event `after`:
    /// the changes of `family`, with those that undid its runs, and the changes of all others that are not undone.
    pub fn changes(
        &self,
        zone: &[u8; 16],
        (after, first_entry): (u64, u64),
        family: &[String],
    ) -> Result<(Touched, Touched)> {
        let is_mine = |principal: &str| family.iter().any(|member| member == principal);
        // For each run, the last event that undid a change of an inode or at a path.
        let (mut undone_inodes, mut undone_paths) = (HashMap::new(), HashMap::new());
        self.each_change(after, changes_of(zone, first_entry).and(column("detail").like("undo %")), |event| {
            if let Some(run) = undone_run(&event) {
                undone_inodes.insert((run.clone(), event.ino), event.seq);
                undone_paths.insert((run, event.path), event.seq);
            }
        })?;
        let is_undone = |event: &Stored| {
            let run = || (event.principal.clone(), event.generation);
            let by_path = || undone_paths.get(&(run(), event.path.clone()));
            undone_inodes.get(&(run(), event.ino)).or_else(by_path).is_some_and(|undo| *undo > event.seq)
        };
        let (mut mine, mut others, mut has_gap) = (Touched::default(), Touched::default(), false);
        self.each_change(after, changes_of(zone, first_entry), |event| {
            has_gap |= event.op == "gap";
            let undone = undone_run(&event);
            let is_own = is_mine(undone.as_ref().map_or(&event.principal, |(agent, _)| agent));
            if !is_own && (undone.is_some() || !undone_inodes.is_empty() && is_undone(&event)) {
                return;
            }
            let entry = journal_entry(event);
            if is_own {
                mine.add(&entry);
                others.follow(&entry);
            } else {
                others.add(&entry);
            }
        })?;
        self.check_complete(after, has_gap).map(|()| (mine, others))
    }

    /// Passes the changes in a zone since a run began to `visit`, in order.
    pub fn visit_changes(&self, run: &LoggedRun<'_>, visit: &mut dyn FnMut(LoggedChange)) -> Result<()> {
        let is_mine = |principal: &str| run.family.iter().any(|member| member == principal);
        let mut has_gap = false;
        // A sub-agent's events do not name the run that they belong to, but a later run ends its views.
        let mut is_over = false;
        self.each_change(run.after_event, changes_of(run.zone, run.first_entry), |event| {
            has_gap |= event.op == "gap";
            let party = match undone_run(&event) {
                Some((agent, _)) if is_mine(&agent) => Party::SameAgent,
                _ if !is_mine(&event.principal) => Party::Others,
                _ => {
                    is_over |= event.principal == run.agent && event.generation > run.generation;
                    if is_over || event.entry <= run.undone_before { Party::SameAgent } else { Party::Run }
                }
            };
            visit(LoggedChange { number: event.entry.saturating_sub(1), party, entry: journal_entry(event) });
        })?;
        self.check_complete(run.after_event, has_gap)
    }

    fn check_complete(&self, after: u64, has_gap: bool) -> Result<()> {
        if has_gap || chain::removed(&mut self.db.read()?)? > after {
            return Err(refused!(
                InvalidState,
                "the audit log has a gap since the run, so it cannot tell who changed what"
            ));
        }
        Ok(())
    }

    fn each_change(&self, mut after: u64, wanted: Expr, mut visit: impl FnMut(Stored)) -> Result<()> {
        loop {
            let page = self.db.read()?.rows(Stored::after(after).and_where(wanted.clone()), Stored::parse)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = last.seq;
            page.into_iter().for_each(&mut visit);
        }
    }
}

/// A run, and where its changes in one zone begin.
pub struct LoggedRun<'a> {
    pub zone: &'a [u8; 16],
    /// All its events follow this one.
    pub after_event: u64,
    /// The first entry of the zone's journal that may be newer than its snapshot.
    pub first_entry: u64,
    /// The agent's principal.
    pub agent: &'a str,
    pub generation: u64,
    /// The principals of the agent and its sub-agents.
    pub family: &'a [String],
    /// Its changes before this entry of the journal have been undone already.
    pub undone_before: u64,
}

fn journal_entry(event: Stored) -> JournalEntry {
    JournalEntry {
        op: event.op,
        ino: Ino(event.ino),
        replaced: (event.replaced != 0).then_some(Ino(event.replaced)),
        path: event.path,
        target: Some(event.target).filter(|target| !target.is_empty()),
        ..JournalEntry::default()
    }
}

/// The detail of the changes that undo a run.
pub fn undo_detail(agent: &str, generation: u64) -> String {
    format!("undo agent:{agent} run {generation}")
}

/// The agent and the generation whose run an event undoes.
fn undone_run(event: &Stored) -> Option<(String, u64)> {
    let (agent, generation) = event.detail.strip_prefix("undo ")?.split_once(" run ")?;
    (event.principal == Principal::Owner.to_string()).then_some((agent.to_owned(), generation.parse().ok()?))
}

/// Selects the changes and gaps of a zone, from its journal entry `first_entry` on.
fn changes_of(zone: &[u8; 16], first_entry: u64) -> Expr {
    column("zone").eq(hex(zone)).and(column("branch").eq("")).and(column("entry").gt(first_entry))
}
