//! The results of a check.

use std::fmt;

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// Harmless and temporary, such as a file that is waiting to be deleted.
    Note,
    /// The volume is damaged.
    Damage,
}

/// Something that the checker found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// Its severity.
    pub severity: Severity,
    /// A description of the problem and the object affected.
    pub text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Note => "note",
            Severity::Damage => "damage",
        };
        write!(f, "{severity}: {}", self.text)
    }
}

/// Totals of what a check examined and found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CheckSummary {
    /// Inodes.
    pub inodes: u64,
    /// Directory entries.
    pub dentries: u64,
    /// Extents.
    pub extents: u64,
    /// Blobs.
    pub blobs: u64,
    /// Bytes verified against checksums.
    pub verified_bytes: u64,
    /// Bytes of files in unsealed segments that have no checksums, because an earlier release wrote them or power
    /// failed.
    pub unsealed_bytes: u64,
    /// Findings of damage.
    pub damage: u64,
    /// Other findings.
    pub notes: u64,
}
