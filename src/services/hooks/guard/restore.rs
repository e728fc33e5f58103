//! Judges a restore as the file operations that would have the same result.

use std::path::{Path, PathBuf};

use nexus_kernel::model::{Author, FileKind};
use nexus_kernel::util::interrupt;
use nexus_kernel::{Error as KernelError, ZoneIndex};

use super::chain::{Actor, Chain};
use super::events::{describe, kind_name, moved};
use super::paths;
use crate::error::{Error, Result, refused};
use crate::hooks::{HookEvent, Hooks, Phase};
use crate::host::join;
use crate::principal::Principal;

const OP: &str = "restore";

/// What a restore is about to change.
pub struct Restored {
    /// The snapshot's zone.
    pub zone: ZoneIndex,
    /// The path of each file from the zone's root, now and afterwards, and its kind. `None` where it does not exist.
    pub files: Vec<(Option<PathBuf>, Option<PathBuf>, FileKind)>,
}

pub(crate) fn check_restore(hooks: &Hooks, principal: &str, plan: &dyn Fn() -> Result<Restored>) -> Result<()> {
    if !hooks.may_exist() {
        return Ok(());
    }
    let (table, tree) = (hooks.table()?, &hooks.parts.tree);
    if !Phase::FILE_GUARDS.iter().flat_map(|phase| table.of(*phase)).any(|entry| entry.hook.applies_to(principal)) {
        return Ok(());
    }
    let Restored { zone, files } = plan()?;
    // A snapshot inside a branch changes no live file.
    let Some(site) = tree.zone_sites()?.remove(&zone) else { return Ok(()) };
    let author = Author { principal: principal.to_owned(), generation: 0 };
    let author = (principal != Principal::Owner.to_string()).then_some(&author);
    let actor = Actor { principal, author, hooks: &[], zone };
    let chain = Chain { hooks, table: &table, actor, may_continue: &|| !interrupt::is_cancelled(), calls: 0.into() };
    let rooted = |path: Option<PathBuf>| path.map(|path| join(&site.path, path.as_os_str().as_encoded_bytes()));
    let judged = files.into_iter().try_for_each(|(now, then, kind)| judge(&chain, rooted(now), rooted(then), kind));
    judged.map_err(|error| match error {
        Error::Volume(KernelError::CrossZone) => refused!(LimitExceeded, "it would move too many guarded files"),
        error => error,
    })
}

fn judge(chain: &Chain<'_>, now: Option<PathBuf>, then: Option<PathBuf>, kind: FileKind) -> Result<()> {
    let tree = &chain.hooks.parts.tree;
    let event = |phase, path: &Path| HookEvent { kind: Some(kind_name(kind)), ..chain.event(phase, OP, path) };
    let Some(now) = now else { return chain.judge(Vec::from_iter(then.map(|path| event(Phase::PreCreate, &path)))) };
    let attr = tree.resolve(&now)?;
    let existing = |phase, path: &Path| describe(event(phase, path), &attr.inode);
    let Some(then) = then else { return chain.judge(vec![existing(Phase::PreDelete, &now)]) };
    let mut events = if now == then { Vec::new() } else { moved(&existing(Phase::PreRename, &now), &then) };
    // The plan does not tell content from attributes, nor whether a moved file has also changed.
    for path in paths::of(chain.hooks, None, attr.node)? {
        events.push(existing(Phase::PreSetattr, &path));
        events
            .extend((kind == FileKind::Regular).then(|| HookEvent { write: true, ..existing(Phase::PreOpen, &path) }));
    }
    chain.calls.set(0);
    chain.judge(events)?;
    match now != then && attr.inode.is_dir() {
        true => chain.judge_contents(tree.fs(), OP, attr.node, &now, &then),
        false => Ok(()),
    }
}
