//! Repairing a volume that no daemon has open: a copy of the metastore first, then what
//! [`nexus_content::plan_repair`] says, in one commit, with a line for each thing in `repair.log`.

mod check;

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nexus_content::RepairPlan;
use nexus_kernel::Zone;
use nexus_kernel::ports::metastore::{Durability, WriteBatch};
use nexus_zone::Truncation;

pub use self::check::offline;
use super::backup::chain_state::{self, write_whole};
use super::backup::local::{self, Damage};
use super::check::CheckReport;
use super::data_dir::{DataDir, FORMAT, Layout, has_zones, parse_format};
use super::recovery::{self, Purpose, free_name};
use crate::config::{Config, MetastoreKind};
use crate::error::{Error, Result};

/// Name, in the data folder, of the file that tells what repairs did.
pub const LOG: &str = "repair.log";

/// What is said of a repair that has to be made before more is known.
const MORE: &str = "; what else there is to repair is known after that";

/// What a repair did, or would do.
#[derive(Clone, Debug, Default)]
pub struct RepairReport {
    /// A sentence for each thing that was put right.
    pub repairs: Vec<String>,
    /// Paths of files that have lost bytes; reading those gives EIO.
    pub lossy: Vec<String>,
    /// The copy of the metastore as it was before, which is not there if it was missing; `None` if nothing was changed.
    pub backup: Option<PathBuf>,
}

/// What would be done for the volume at `config.data`. Changes nothing.
pub fn dry_run(config: &Config) -> Result<RepairReport> {
    if let Some((line, _)) = lost_format(&config.data) {
        return Ok(RepairReport { repairs: vec![line + MORE], ..RepairReport::default() });
    }
    let folder = folder_of(config)?;
    if let Some(damage) = damage(&folder)? {
        return Ok(RepairReport { repairs: vec![rebuilt(&damage) + MORE], ..RepairReport::default() });
    }
    let plan = repair_metadata(&folder, config, None)?;
    Ok(RepairReport { repairs: plan.repairs, lossy: plan.lossy, backup: None })
}

/// Repairs the volume at `config.data`, and checks it again; `deep` as in [`crate::check::offline`].
/// [`Error::Damaged`] if it can't even be opened for that; a store that does not answer is an error,
/// too, before anything is changed.
pub fn repair(config: &Config, deep: bool) -> Result<(RepairReport, CheckReport)> {
    let (mut backup, mut first) = (None, Vec::new());
    if let Some((line, text)) = lost_format(&config.data) {
        let failed = |error| Error::kernel(&config.data, "write FORMAT", error);
        write_whole(&config.data.join(FORMAT), &text).map_err(failed)?;
        first.push(line);
    }
    let folder = folder_of(config)?;
    if let Some(damage) = damage(&folder)? {
        let (layout, line) = (Layout::of(folder.path()), rebuilt(&damage));
        let aside = free_name(&layout.root_meta);
        note(folder.path(), &aside, std::slice::from_ref(&line), &[])?;
        local::rebuild(&layout, &damage, &aside)
            .map_err(|error| Error::kernel(folder.path(), "rebuild the metadata", error))?;
        backup = Some(aside);
        first.push(line);
    }
    let plan = repair_metadata(
        &folder,
        config,
        Some(&mut |plan| {
            let copy = back_up(folder.path())?;
            note(folder.path(), &copy, &plan.repairs, &plan.lossy)?;
            backup.get_or_insert(copy);
            Ok(())
        }),
    )?;
    drop(folder);
    let checked = offline(config, deep)?;
    let repairs = first.into_iter().chain(plan.repairs).collect();
    Ok((RepairReport { repairs, lossy: plan.lossy, backup }, checked))
}

/// A callback that sees a repair plan before it is applied, and can veto it.
type BeforeRepair<'a> = dyn FnMut(&RepairPlan) -> Result<()> + 'a;

/// Plans the repair of the root zone. With `before_apply`, calls it and then applies the plan; without, changes nothing.
pub(super) fn repair_metadata(
    dir: &DataDir,
    config: &Config,
    before_apply: Option<&mut BeforeRepair<'_>>,
) -> Result<RepairPlan> {
    let purpose = if before_apply.is_some() { Purpose::Repair } else { Purpose::PlanRepair };
    let storage = recovery::recover(dir, config, purpose)?;
    let failed = |error| Error::kernel(dir.path(), format!("repair {}", dir.path().display()), error);
    if before_apply.is_some() {
        storage.root.checkpoint().map_err(failed)?;
    }
    let mut plan = nexus_content::plan_repair(&*storage.root, &storage.content).map_err(failed)?;
    if let Some(truncation) = &storage.truncation {
        plan.repairs.insert(0, told(truncation));
    }
    let Some(before_apply) = before_apply else { return Ok(plan) };
    storage.root.close().map_err(failed)?;
    storage.wal.close().map_err(failed)?;
    if !plan.repairs.is_empty() {
        before_apply(&plan)?;
        // These writes bypass the WAL and change tracking, so no incremental backup can build on an earlier one.
        let layout = Layout::of(dir.path());
        chain_state::forget(&layout.backup).and_then(|()| local::forget(&layout)).map_err(failed)?;
        let batch = WriteBatch { expect: Vec::new(), writes: plan.writes.clone() };
        storage.metastore.commit(&batch, Durability::Durable).map_err(failed)?;
    }
    Ok(plan)
}

/// A sentence about FORMAT if it is damaged or missing, and what was in it.
fn lost_format(data: &Path) -> Option<(String, Vec<u8>)> {
    let Err(Error::Damaged { .. }) = DataDir::inspect(data) else { return None };
    let text = fs::read(Layout::of(data).format_copy()).ok()?;
    parse_format(data, &text).ok()?;
    Some((format!("{} is damaged or missing, and is written again from its copy", data.join(FORMAT).display()), text))
}

/// What is wrong with the metastore itself.
fn damage(folder: &DataDir) -> Result<Option<Damage>> {
    if folder.identity().drivers.metastore != MetastoreKind::Redb {
        return Ok(None);
    }
    let found = local::damage(&Layout::of(folder.path()))
        .map_err(|error| Error::kernel(folder.path(), "read the metadata", error))?;
    match found {
        // The others count on what this node has confirmed in the same log, which would have to begin anew.
        Some(Damage { problem, is_whole: false, .. }) if has_zones(folder.path()) => {
            Err(Error::Damaged { path: folder.path().to_owned(), problem })
        }
        found => Ok(found),
    }
}

/// A sentence about a metastore that is rebuilt.
fn rebuilt(damage: &Damage) -> String {
    let Damage { problem, copied, is_whole, .. } = damage;
    let since = match is_whole {
        true => "the log, which has all changes since".to_owned(),
        false => {
            let minutes = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .map_or(0, |now| now.as_secs().saturating_sub(copied.sec.unsigned_abs()) / 60);
            format!("nothing else: what was changed since, {minutes} minutes ago, is lost")
        }
    };
    format!("{problem}; the metadata is put together again from its copy and {since}")
}

fn folder_of(config: &Config) -> Result<DataDir> {
    let folder = DataDir::open(&config.data)?;
    recovery::check_features(&folder)?;
    let refused = |problem: &str| Error::Setting { place: "--repair".to_owned(), problem: problem.to_owned() };
    if !folder.is_finished() {
        return Err(refused("the volume was never finished, so there is nothing in it: mount it"));
    }
    if folder.identity().is_ephemeral() {
        return Err(refused("the volume was in memory, so nothing of it is left"));
    }
    Ok(folder)
}

/// A sentence about what was cut off a damaged log.
fn told(cut: &Truncation) -> String {
    let lost = match cut.changes {
        Some(0) => "all changes in it are in the metastore, so nothing is lost".to_owned(),
        Some(1) => "the newest change is lost".to_owned(),
        Some(changes) => format!("up to {changes} changes are lost, the newest"),
        None => "what was changed last may be lost".to_owned(),
    };
    format!("{}; the log ends before that now: {lost}", cut.problem)
}

/// Copies the metastore beside itself, durably.
fn back_up(folder: &Path) -> Result<PathBuf> {
    let original = Layout::of(folder).root_meta;
    let copy = free_name(&original);
    let copied = fs::copy(&original, &copy).and_then(|_| File::open(&copy)?.sync_all());
    let synced = copied.and_then(|()| copy.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()));
    synced.map_err(|error| {
        let _ = fs::remove_file(&copy);
        Error::io(format!("copy {} before the repair; nothing was changed", original.display()), error)
    })?;
    Ok(copy)
}

/// Says in the data folder what is about to be done.
fn note(folder: &Path, backup: &Path, repairs: &[String], lossy: &[String]) -> Result<()> {
    let path = folder.join(LOG);
    let mut text = format!("-- metastore as it was before: {}\n", backup.display());
    for line in repairs {
        text.push_str(&format!("{line}\n"));
    }
    for file in lossy {
        text.push_str(&format!("bytes are lost of {file}\n"));
    }
    let write = || -> std::io::Result<()> {
        let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write().map_err(|error| Error::io(format!("write {}; nothing was changed", path.display()), error))
}

#[cfg(test)]
mod tests;
