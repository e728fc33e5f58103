//! [`Checker`]: collects the findings of a consistency check into a [`CheckReport`].

use nexus_content::{CheckSummary, Finding, NO_FILE, Severity};

use super::affected::{self, AffectedFiles};
use super::backup::chains::Depth;
use super::backup::remote::Backups;
use super::data_dir::{Layout, has_zones};
use super::engine::Engine;
use crate::config::ByteSize;

/// The maximum number of findings that a check lists individually.
pub(super) const MAX_FINDINGS: usize = 10_000;

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct CheckReport {
    /// One line per finding, starting with `damage:` or `note:`.
    pub findings: Vec<String>,
    /// A summary of what was checked.
    pub checked: String,
}

/// A check in progress.
pub(super) struct Checker {
    /// Whether all content is read and verified.
    pub deep: bool,
    findings: Vec<String>,
    /// Findings of damage beyond [`MAX_FINDINGS`].
    omitted: usize,
    checked: Vec<String>,
}

impl Checker {
    pub(super) fn new(deep: bool) -> Checker {
        Checker { deep, findings: Vec::new(), omitted: 0, checked: Vec::new() }
    }

    /// Checks the root zone and its content.
    pub(super) fn check_root(&mut self, engine: &Engine) -> nexus_kernel::Result<()> {
        let has_zones = has_zones(engine.path());
        let keeps_backups = engine.dir.format().allows_earlier_backups();
        let summary = nexus_content::check(&*engine.root, &engine.content, self.deep, &mut |finding| {
            // A blob that the root zone does not use may belong to a replicated zone, or to an earlier backup.
            if !((has_zones || keeps_backups) && is_unused_blob(&finding)) {
                self.add("", &finding);
            }
        })?;
        self.add_checked(describe(&summary));
        match self.name_affected_files(engine) {
            // Damaged metadata has its own findings.
            Err(nexus_kernel::Error::Corrupt(_)) => Ok(()),
            named => named,
        }
    }

    /// Checks what the remote backups depend on. Only a `deep` check reads the chains of the earlier ones.
    pub(super) fn check_backups(&mut self, backups: &Backups, deep: bool) -> nexus_kernel::Result<()> {
        backups.check(if deep { Depth::AllChains } else { Depth::NewestChain })?;
        if let Some(loss) = backups.newest_loss() {
            self.add_damage(&loss);
        }
        backups.check_retired_content()?;
        if let Some(loss) = backups.earlier_loss() {
            self.add_note(&loss);
        }
        Ok(())
    }

    fn name_affected_files(&mut self, engine: &Engine) -> nexus_kernel::Result<()> {
        let find = |blobs: &[_]| AffectedFiles::find(&*engine.root, &engine.content, &Layout::of(engine.path()), blobs);
        let missing = find(&engine.content.missing())?;
        let wrong = find(&Vec::from_iter(engine.integrity().damaged_blobs()))?;
        let cached = &missing.all - &missing.uncached;
        for (files, what) in [
            (cached, "content is missing from its store; the mounted volume uploads the copy in its cache"),
            (missing.uncached, "content is missing, and can be read again once its blob is back"),
            (wrong.all, "content is damaged"),
        ] {
            for name in affected::names(&*engine.root, &files, None)? {
                self.add("", &Finding { severity: Severity::Note, text: format!("{name}: {what}") });
            }
        }
        Ok(())
    }

    /// Records a finding. `prefix` names its zone.
    pub(super) fn add(&mut self, prefix: &str, finding: &Finding) {
        if self.findings.len() < MAX_FINDINGS {
            let severity = if finding.severity == Severity::Damage { "damage" } else { "note" };
            self.findings.push(format!("{severity}: {prefix}{}", finding.text));
        } else if finding.severity == Severity::Damage {
            self.omitted += 1;
        }
    }

    /// Records damage that is listed even beyond [`MAX_FINDINGS`].
    pub(super) fn add_damage(&mut self, problem: &str) {
        self.findings.push(format!("damage: {problem}"));
    }

    /// Records something that does not affect the current files.
    pub(super) fn add_note(&mut self, note: &str) {
        self.findings.push(format!("note: {note}"));
    }

    /// Adds to the summary of what was checked.
    pub(super) fn add_checked(&mut self, summary: String) {
        self.checked.push(summary);
    }

    pub(super) fn into_report(mut self) -> CheckReport {
        if self.omitted > 0 {
            self.add_damage(&format!("{} more findings", self.omitted));
        }
        CheckReport { findings: self.findings, checked: self.checked.join("; ") }
    }
}

/// Whether a finding only says that no file of the checked zone refers to a blob.
pub(super) fn is_unused_blob(finding: &Finding) -> bool {
    finding.severity == Severity::Note && finding.text.ends_with(NO_FILE)
}

/// Describes what the check of one zone covered.
pub(super) fn describe(summary: &CheckSummary) -> String {
    let count = |number: u64, noun: &str| format!("{number} {noun}{}", if number == 1 { "" } else { "s" });
    let unsealed = match summary.unsealed_bytes {
        0 => String::new(),
        bytes => format!(", {} without checksums", ByteSize(bytes)),
    };
    format!(
        "{}, {}, {}, {}, {} of content read{unsealed}",
        count(summary.inodes, "inode"),
        count(summary.dentries, "name"),
        count(summary.extents, "extent"),
        count(summary.blobs, "blob"),
        ByteSize(summary.verified_bytes)
    )
}
