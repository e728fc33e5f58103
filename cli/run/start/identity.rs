//! Keeps the home directory of one repository from another that has taken its path.
//!
//! A repository is the same while it has one of the root commits that earlier runs have seen. So a new clone or an orphan
//! branch keeps the home. Only the commits since the last run are walked.

use std::ffi::OsStr;

use nexus_client::notice::shell_word;
use nexus_errors::CodedResult;

use crate::home::store::{Record, Store};
use crate::secrets::ProjectFiles;

/// Returns a warning if the repository is, or may be, another one.
pub(super) fn check(store: &Store, project: &ProjectFiles) -> CodedResult<Option<String>> {
    let _lock = store.lock()?;
    let old = store.record()?;
    let mut record = old.clone();
    let mut warning = None;
    match update(&mut record, project) {
        // Without roots, there is nothing to compare with.
        Err(_) if old.roots.is_empty() => return Ok(None),
        Err(_) => {
            return Ok(Some("git cannot read the repository, so the run keeps the last one's home directory".into()));
        }
        Ok(()) if old.roots.is_empty() || !record.roots.is_disjoint(&old.roots) => {}
        Ok(()) if store.is_in_use() => {
            let text =
                "this is another repository, but it shares the earlier one's home directory until all runs here end";
            return Ok(Some(text.into()));
        }
        Ok(()) => {
            let aside = store.set_aside()?;
            record = Record { roots: record.roots, head: record.head, ..Record::default() };
            warning = Some(format!(
                "this is another repository than in the last run here, so it gets a new home directory. The old one is \
                 in {}, and its caches are in {}. `nexus-fuse allow {} --list` shows the saved grants, which still apply",
                aside.dir.display(),
                aside.cache_dir.display(),
                shell_word(&project.dir)
            ));
        }
    }
    if record != old {
        store.write_record(&record)?;
    }
    Ok(warning)
}

/// Drops the roots that the repository lacks, and adds its new ones.
fn update(record: &mut Record, project: &ProjectFiles) -> CodedResult<()> {
    let git = |line: &str| -> CodedResult<Vec<String>> {
        let output = project.read_repository(&project.dir, &Vec::from_iter(line.split_whitespace().map(OsStr::new)))?;
        Ok(String::from_utf8_lossy(&output).lines().map(str::to_owned).collect())
    };
    let commits = |arguments: &str| git(&format!("rev-list --ignore-missing {arguments} --"));
    let head = commits("--no-walk HEAD")?.pop();
    // A project without a repository tells nothing.
    let is_unchanged = if head.is_some() { head == record.head } else { git("rev-parse --git-dir")?.is_empty() };
    if is_unchanged {
        return Ok(());
    }
    if !record.roots.is_empty() {
        let roots = Vec::from_iter(record.roots.iter().cloned()).join(" ");
        record.roots = commits(&format!("--no-walk {roots}"))?.into_iter().collect();
    }
    let walked = record.head.take().unwrap_or_default();
    record.roots.extend(commits(&format!("--first-parent --max-parents=0 HEAD --not {walked}"))?);
    record.head = head;
    Ok(())
}
