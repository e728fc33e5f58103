//! Repairs a volume that is not open. The metastore is copied first, each repair is recorded in `repair.log`, and the
//! plan from [`nexus_content::plan_repair`] is applied in one commit.

mod check;

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nexus_content::RepairPlan;
use nexus_errors::error;
use nexus_kernel::Zone;
use nexus_kernel::ports::metastore::{Durability, WriteBatch};
use nexus_zone::Truncation;

pub use self::check::offline;
use super::Volume;
use super::affected::{self, AffectedFiles};
use super::backup::local::{self, Damage};
use super::backup::{chain_state, lost_files};
use super::check::CheckReport;
use super::data_dir::{DataDir, FORMAT, Layout, has_zones, parse_format};
use super::recovery::{self, Purpose, unused_name};
use crate::config::{Config, MetastoreKind};
use crate::error::{Error, Result};
use crate::volume::atomic_file::write_atomically;

/// The file in the data directory that records repairs.
const LOG: &str = "repair.log";

/// Appended, in a dry run, to a repair that must be made before the rest can be planned.
const MORE_TO_COME: &str = "; further repairs can be planned only after that";

/// What a repair did, or would do.
#[derive(Clone, Debug, Default)]
pub struct RepairReport {
    /// One sentence for each repair.
    pub repairs: Vec<String>,
    /// The paths of files that have lost content. Reading the lost ranges fails with EIO.
    pub lossy: Vec<String>,
    /// The path of the copy of the metastore from before the repair; `None` if nothing was changed. The copy does not
    /// exist if the metastore was missing.
    pub backup: Option<PathBuf>,
}

/// Reports what [`repair`] would do to the volume at `config.data`, without changing anything.
pub fn dry_run(config: &Config) -> Result<RepairReport> {
    if let Some((line, _)) = lost_format(&config.data) {
        return Ok(RepairReport { repairs: vec![line + MORE_TO_COME], ..RepairReport::default() });
    }
    let dir = open_data_dir(config)?;
    if let Some(damage) = damage(&dir)? {
        return Ok(RepairReport { repairs: vec![describe_rebuild(&damage) + MORE_TO_COME], ..RepairReport::default() });
    }
    let plan = repair_metadata(&dir, config, None)?;
    Ok(RepairReport { repairs: plan.repairs, lossy: plan.lossy, backup: None })
}

/// Repairs the volume at `config.data`, then checks it; `deep` is as for [`offline`]. Returns [`Error::Damaged`] if the
/// volume cannot even be opened for repair. An unreachable store is also an error, returned before anything is changed.
pub fn repair(config: &Config, deep: bool) -> Result<(RepairReport, CheckReport)> {
    let (mut backup, mut first) = (None, Vec::new());
    if let Some((line, text)) = lost_format(&config.data) {
        let failed = |error| Error::kernel(&config.data, "write FORMAT", error);
        write_atomically(&config.data.join(FORMAT), &text).map_err(failed)?;
        first.push(line);
    }
    let dir = open_data_dir(config)?;
    #[cfg(feature = "cloud")]
    first.extend(super::stores::cloud::lost_claim::repair(&dir, config)?);
    if let Some(damage) = damage(&dir)? {
        let (layout, line) = (Layout::of(dir.path()), describe_rebuild(&damage));
        let aside = unused_name(&layout.root_meta);
        append_to_log(dir.path(), &aside, std::slice::from_ref(&line), &[])?;
        local::rebuild(&layout, &damage, &aside)
            .map_err(|error| Error::kernel(dir.path(), "rebuild the metadata", error))?;
        backup = Some(aside);
        first.push(line);
    }
    let plan = repair_metadata(
        &dir,
        config,
        Some(&mut |plan| {
            let copy = copy_metastore(dir.path())?;
            append_to_log(dir.path(), &copy, &plan.repairs, &plan.lossy)?;
            backup.get_or_insert(copy);
            Ok(())
        }),
    )?;
    if plan.lossy.is_empty() {
        drop(dir);
    } else {
        let volume = Volume::open_to_check(dir, config)?;
        lost_files::record_own(&volume.engine).map_err(|error| volume.engine.error("list the lost files of", error))?;
    }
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
    let storage = recovery::recover(dir, config, purpose, None)?;
    let failed = |error| Error::kernel(dir.path(), format!("repair {}", dir.path().display()), error);
    if before_apply.is_some() {
        storage.root.checkpoint().map_err(failed)?;
    }
    // It fails if the zone's counter is out of range, which the repair corrects.
    let first_new_ino = storage.root.allocate_ino().unwrap_or(nexus_kernel::Ino::ROOT);
    let mut plan = nexus_content::plan_repair(&*storage.root, &storage.content, first_new_ino).map_err(failed)?;
    let missing = storage.content.missing();
    let files = AffectedFiles::find(&*storage.root, &storage.content, &Layout::of(dir.path()), &missing);
    // If the metadata is too damaged for this, the check after the repair names them.
    if let Ok(names) = files.and_then(|files| affected::names(&*storage.root, &files.uncached, None)) {
        plan.lossy.retain(|name| !names.contains(name));
        plan.lossy.splice(..0, names);
    }
    if let Some(truncation) = &storage.truncation {
        plan.repairs.insert(0, describe_truncation(truncation));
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

/// If `FORMAT` is damaged or missing and its copy is valid, returns a description of the repair and the copy.
fn lost_format(data: &Path) -> Option<(String, Vec<u8>)> {
    let Err(Error::Damaged { .. }) = DataDir::inspect(data) else { return None };
    let text = fs::read(Layout::of(data).format_copy()).ok()?;
    parse_format(data, &text).ok()?;
    Some((format!("{} is damaged or missing, and is restored from its copy", data.join(FORMAT).display()), text))
}

/// Looks for damage to the metastore file itself.
fn damage(dir: &DataDir) -> Result<Option<Damage>> {
    if dir.identity().drivers.metastore != MetastoreKind::Redb {
        return Ok(None);
    }
    let found = local::damage(&Layout::of(dir.path()))
        .map_err(|error| Error::kernel(dir.path(), "read the metadata", error))?;
    match found {
        // Rebuilding would restart the WAL, but other zone members rely on the entries that this node acknowledged in
        // it.
        Some(Damage { problem, is_whole: false, .. }) if has_zones(dir.path()) => {
            Err(Error::Damaged { path: dir.path().to_owned(), problem })
        }
        found => Ok(found),
    }
}

/// Describes the rebuilding of a metastore.
fn describe_rebuild(damage: &Damage) -> String {
    let Damage { problem, copied, is_whole, .. } = damage;
    let since = match is_whole {
        true => "the WAL, which has all changes since".to_owned(),
        false => {
            let minutes = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .map_or(0, |now| now.as_secs().saturating_sub(copied.sec.unsigned_abs()) / 60);
            format!("nothing else: everything that changed since that backup, {minutes} minutes ago, is lost")
        }
    };
    format!("{problem}; the metadata is rebuilt from its local backup and {since}")
}

fn open_data_dir(config: &Config) -> Result<DataDir> {
    let dir = DataDir::open(&config.data)?;
    recovery::check_features(&dir)?;
    let refused = |why| Error::refused("--repair", why);
    if !dir.is_finished() {
        return Err(refused(
            error!(InvalidState, "the volume's creation was interrupted, so it is empty").hint("mount it to finish"),
        ));
    }
    if dir.identity().is_ephemeral() {
        return Err(refused(error!(InvalidState, "the volume was in memory, so nothing of it is left")));
    }
    Ok(dir)
}

/// Describes the truncation of a damaged WAL.
fn describe_truncation(truncation: &Truncation) -> String {
    let lost = match truncation.changes {
        Some(0) => "all changes in it are in the metastore, so nothing is lost".to_owned(),
        Some(1) => "the newest change is lost".to_owned(),
        Some(changes) => format!("up to {changes} of the newest changes are lost"),
        None => "the newest changes may be lost".to_owned(),
    };
    format!("{}; the WAL is truncated before that point: {lost}", truncation.problem)
}

/// Makes a durable copy of the metastore in the same directory.
fn copy_metastore(dir: &Path) -> Result<PathBuf> {
    let original = Layout::of(dir).root_meta;
    let copy = unused_name(&original);
    let copied = fs::copy(&original, &copy).and_then(|_| File::open(&copy)?.sync_all());
    let synced = copied.and_then(|()| copy.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all()));
    synced.map_err(|error| {
        let _ = fs::remove_file(&copy);
        Error::io(format!("copy {} before the repair; nothing was changed", original.display()), error)
    })?;
    Ok(copy)
}

/// Appends the repairs that are about to be made to the repair log.
fn append_to_log(dir: &Path, backup: &Path, repairs: &[String], lossy: &[String]) -> Result<()> {
    let path = dir.join(LOG);
    let mut text = format!("-- metastore before the repair: {}\n", backup.display());
    for line in repairs {
        text.push_str(&format!("{line}\n"));
    }
    for file in lossy {
        text.push_str(&format!("content lost: {file}\n"));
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
