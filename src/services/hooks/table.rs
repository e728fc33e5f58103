//! [`Table`]: the hooks of one revision, ready to be matched against this node's paths.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::query::history::read;
use nexus_kernel::query::journal::journal_state;

use super::hook::Local;
use super::{Handler, Hook, HookEvent, Hooks, Phase, store};
use crate::agents::store as agents;
use crate::error::Result;
use crate::pattern::{PathMatcher, PathSet};
use crate::tree::Tree;

/// How long the mount points of zones are trusted although no directory has moved.
const SITES_LIFETIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct Table(BTreeMap<Phase, (Vec<Entry>, PathSet)>);

#[derive(Clone)]
pub(crate) struct Entry {
    pub hook: Hook,
    pub matcher: PathMatcher,
}

pub(crate) struct Cached {
    revision: u64,
    table: Arc<Table>,
    /// Set if a hook is in another zone than the volume's own, whose path can change without a new revision.
    sites: Option<Sites>,
}

/// Where the zones were mounted.
struct Sites {
    checked: Instant,
    layouts: Vec<u64>,
    paths: Vec<([u8; 16], std::path::PathBuf)>,
}

impl Table {
    /// The hooks of a phase whose zones this node shows, highest priority first.
    pub(crate) fn of(&self, phase: Phase) -> &[Entry] {
        self.0.get(&phase).map_or(&[], |(entries, _)| entries)
    }

    /// Whether a path can match any hook of a phase. It takes as long for many hooks as for one.
    pub(super) fn may_match(&self, phase: Phase, path: &Path) -> bool {
        self.0.get(&phase).is_some_and(|(_, paths)| paths.may_match(path))
    }
}

impl Entry {
    /// Whether an event of the hook's phase is one for the hook.
    pub(super) fn concerns(&self, event: &HookEvent) -> bool {
        let (path, target) = (&event.path.0, event.target.as_ref().map(|target| self.matcher.matches(&target.0)));
        self.hook.applies_to(&event.principal)
            && match event.phase {
                Phase::PreRename | Phase::PostRename => target == Some(true) || self.matcher.matches(path),
                // A file that keeps a matching name stays guarded.
                Phase::PreOpen | Phase::PreSetattr => target != Some(true) && self.matcher.matches(path),
                Phase::PreMerge | Phase::PostMerge if !event.changes.is_empty() => {
                    let mut paths =
                        event.changes.iter().flat_map(|change| change.old_path.iter().chain([&change.path]));
                    paths.any(|path| self.matcher.matches(&path.0))
                }
                _ => self.matcher.matches(path),
            }
    }
}

impl Sites {
    fn of(tree: &Tree) -> Result<Sites> {
        let (checked, layouts) = (Instant::now(), layouts(tree));
        let paths = tree.zone_sites()?.into_values().map(|site| (site.id, site.path)).collect();
        Ok(Sites { checked, layouts, paths })
    }

    fn are_current(&self, tree: &Tree) -> bool {
        self.checked.elapsed() < SITES_LIFETIME && self.layouts == layouts(tree)
    }
}

fn layouts(tree: &Tree) -> Vec<u64> {
    let zones = tree.fs().router().zones().into_iter();
    zones.map(|(_, zone)| read(&*zone, journal_state).map_or(0, |state| state.layout)).collect()
}

impl Hooks {
    /// Returns the current hooks. Fails if the record store cannot confirm them.
    pub(crate) fn table(&self) -> Result<Arc<Table>> {
        let (revision, tree) = (self.parts.revision.current()?, &self.parts.tree);
        let cached = || {
            let cached = self.table.read();
            let cached = cached.as_ref().filter(|cached| cached.revision == revision)?;
            cached.sites.as_ref().is_none_or(|sites| sites.are_current(tree)).then(|| cached.table.clone())
        };
        if let Some(table) = cached() {
            return Ok(table);
        }
        let _loading = self.loading.lock();
        if let Some(table) = cached() {
            return Ok(table);
        }
        let sites = Sites::of(tree)?;
        if let Some(cached) = self.table.write().as_mut().filter(|cached| cached.revision == revision)
            && let Some(known) = cached.sites.as_mut().filter(|known| known.paths == sites.paths)
        {
            *known = sites;
            return Ok(cached.table.clone());
        }
        let hooks = store::all(&mut self.parts.db.read()?)?;
        let own_zone = tree.key(tree.root())?.zone;
        let sites = hooks.iter().any(|hook| hook.pattern.zone != own_zone).then_some(sites);
        let table = Arc::new(self.build_table(hooks)?);
        *self.table.write() = Some(Cached { revision, table: table.clone(), sites });
        Ok(table)
    }

    fn build_table(&self, hooks: Vec<Hook>) -> Result<Table> {
        let mut below = HashMap::<String, Vec<String>>::new();
        if hooks.iter().any(|hook| !hook.principals.is_empty()) {
            for agent in agents::all(&mut self.parts.db.read()?)? {
                below.entry(agent.owner.to_string()).or_default().push(agent.principal().to_string());
            }
            for hook in &hooks {
                if let Handler::Command { rights, .. } = &hook.handler {
                    below.entry(rights.runs_as.name.clone()).or_default().push(hook.author());
                }
            }
        }
        let mut phases = BTreeMap::<_, Vec<_>>::new();
        for mut hook in hooks {
            let Some(matcher) = hook.pattern.matcher(&self.parts.tree)? else { continue };
            let (mut principals, mut pending) = (HashSet::new(), Vec::from_iter(&hook.principals));
            while let Some(principal) = pending.pop() {
                if principals.insert(principal.clone()) {
                    pending.extend(below.get(principal).into_iter().flatten());
                }
            }
            hook.local = Arc::new(Local { base: matcher.base.clone(), principals, ..Local::default() });
            phases.entry(hook.phase).or_default().push(Entry { hook, matcher });
        }
        let index = |(phase, entries): (Phase, Vec<Entry>)| {
            let paths = PathSet::new(entries.iter().map(|entry| &entry.matcher));
            (phase, (entries, paths))
        };
        Ok(Table(phases.into_iter().map(index).collect()))
    }
}
