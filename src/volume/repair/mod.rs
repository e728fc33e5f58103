//! Repairing a volume that no daemon has open: a copy of the metastore first, then what
//! [`nexus_content::plan_repair`] says, in one commit, with a line for each thing in `repair.log`.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nexus_zone::Cut;

use crate::boot::{CheckReport, Volume};
use crate::config::{Config, MetastoreKind};
use crate::error::{Error, Result};
use crate::folder::{DataFolder, FORMAT, Layout, parse_format};
use crate::rescue::{self, Damage};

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
    let plan = Volume::repair(&folder, config, None)?;
    Ok(RepairReport { repairs: plan.repairs, lossy: plan.lossy, backup: None })
}

/// Repairs the volume at `config.data`, and checks it again; `deep` as in [`crate::check::offline`].
/// [`Error::Damaged`] if it can't even be opened for that; a store that does not answer is an error,
/// too, before anything is changed.
pub fn repair(config: &Config, deep: bool) -> Result<(RepairReport, CheckReport)> {
    let (mut backup, mut first) = (None, Vec::new());
    if let Some((line, text)) = lost_format(&config.data) {
        let failed = |error| Error::kernel(&config.data, "write FORMAT", error);
        crate::backup::write_whole(&config.data.join(FORMAT), &text).map_err(failed)?;
        first.push(line);
    }
    let folder = folder_of(config)?;
    if let Some(damage) = damage(&folder)? {
        let (layout, line) = (Layout::of(folder.path()), rebuilt(&damage));
        let aside = free_name(&layout.root_meta);
        note(folder.path(), &aside, std::slice::from_ref(&line), &[])?;
        rescue::rebuild(&layout, &damage, &aside)
            .map_err(|error| Error::kernel(folder.path(), "rebuild the metadata", error))?;
        backup = Some(aside);
        first.push(line);
    }
    let plan = Volume::repair(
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
    let checked = crate::check::offline(config, deep)?;
    let repairs = first.into_iter().chain(plan.repairs).collect();
    Ok((RepairReport { repairs, lossy: plan.lossy, backup }, checked))
}

/// A sentence about FORMAT if it is damaged or missing, and what was in it.
fn lost_format(data: &Path) -> Option<(String, Vec<u8>)> {
    let Err(Error::Damaged { .. }) = DataFolder::inspect(data) else { return None };
    let text = fs::read(rescue::format_copy(data)).ok()?;
    parse_format(data, &text).ok()?;
    Some((format!("{} is damaged or missing, and is written again from its copy", data.join(FORMAT).display()), text))
}

/// What is wrong with the metastore itself.
fn damage(folder: &DataFolder) -> Result<Option<Damage>> {
    if folder.identity().drivers.metastore != MetastoreKind::Redb {
        return Ok(None);
    }
    let found = rescue::damage(&Layout::of(folder.path()))
        .map_err(|error| Error::kernel(folder.path(), "read the metadata", error))?;
    match found {
        // The others count on what this node has confirmed in the same log, which would have to begin anew.
        Some(Damage { problem, is_whole: false, .. }) if crate::zones::has_zones(folder.path()) => {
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

fn folder_of(config: &Config) -> Result<DataFolder> {
    let folder = DataFolder::open(&config.data)?;
    let refused = |problem: &str| Error::Setting { place: "--repair".to_owned(), problem: problem.to_owned() };
    if !folder.is_finished() {
        return Err(refused("the volume was never finished, so there is nothing in it: mount it"));
    }
    if folder.identity().is_throwaway() {
        return Err(refused("the volume was in memory, so nothing of it is left"));
    }
    Ok(folder)
}

/// A sentence about what was cut off a damaged log.
pub(crate) fn told(cut: &Cut) -> String {
    let lost = match cut.changes {
        Some(0) => "all changes in it are in the metastore, so nothing is lost".to_owned(),
        Some(1) => "the newest change is lost".to_owned(),
        Some(changes) => format!("up to {changes} changes are lost, the newest"),
        None => "what was changed last may be lost".to_owned(),
    };
    format!("{}; the log ends before that now: {lost}", cut.problem)
}

/// Copies a damaged log beside itself, before it is cut.
pub(crate) fn keep_log(log: &Path) -> Result<()> {
    let copy = free_name(log);
    let copied = || -> std::io::Result<()> {
        fs::create_dir(&copy)?;
        for entry in fs::read_dir(log)? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|extension| extension == "log") {
                fs::copy(entry.path(), copy.join(entry.file_name()))?;
            }
        }
        Ok(())
    };
    match copied() {
        // All of it may be missing.
        Err(error) if log.exists() => {
            let _ = fs::remove_dir_all(&copy);
            Err(Error::io(format!("copy {} before the repair; nothing was changed", log.display()), error))
        }
        _ => Ok(()),
    }
}

/// Where the copy of what is to be repaired goes.
fn free_name(original: &Path) -> PathBuf {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let base = format!("{}.before-repair-{seconds}", original.display());
    let names = (1u32..).map(|number| PathBuf::from(format!("{base}.{number}")));
    let free = std::iter::once(PathBuf::from(&base)).chain(names).find(|path| !path.exists());
    free.unwrap_or_else(|| PathBuf::from(&base))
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
