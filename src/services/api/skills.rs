//! The requests about skills, and their replies.

use std::fmt;

use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use super::{Bundle, Level, RawPath};
pub use crate::skills::format::{FILE_NAMES, MAX_BYTES, MAX_DEPTH, MAX_FILES, check_files, validate};

/// Whose skill it is. An earlier tier overrides a later one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "tier", rename_all = "snake_case")]
pub enum Tier {
    /// That of a user or of the volume's owner.
    Personal,
    /// That of a zone.
    Zone {
        /// The zone's top directory. In a reply, a zone that this node does not show has its id here.
        zone: RawPath,
    },
    /// That of all agents.
    System,
}

impl fmt::Display for Tier {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tier::Personal => out.write_str("personal"),
            Tier::Zone { zone } => write!(out, "zone {}", printable(&zone.0)),
            Tier::System => out.write_str("system"),
        }
    }
}

/// A request about skills. Without a `tier`, the name must be unambiguous. With an `agent`, and always for a caller that
/// is one, it is about the approved skills that the agent gets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum SkillRequest {
    /// Stores the files as the version that awaits approval. The daemon never reads `folder`, which is on the caller's
    /// machine. Returns [`SkillResponse::Skill`].
    Add { tier: Tier, folder: RawPath, files: Bundle },
    /// Sends one of the [`Bundle::parts`] of a skill that is too large for `Add`. They are numbered from 0. Returns
    /// [`SkillResponse::Skills`], with none.
    Upload { digest: String, number: usize, part: Bundle },
    /// Like `Add`, for the files that have been uploaded.
    AddUploaded { tier: Tier, folder: RawPath, digest: String },
    /// Returns [`SkillResponse::Skills`].
    List { agent: Option<String> },
    /// Returns [`SkillResponse::Content`]: the version whose digest starts with `digest`, or else the newest.
    Show { name: String, tier: Option<Tier>, agent: Option<String>, digest: Option<String> },
    /// Approves the version with exactly this digest. Returns [`SkillResponse::Skill`].
    Approve { name: String, tier: Option<Tier>, digest: String },
    /// Returns [`SkillResponse::Skill`].
    Remove { name: String, tier: Option<Tier> },
}

impl SkillRequest {
    /// The lowest level that may send it. Each tier has further conditions.
    pub(super) fn level(&self) -> Level {
        Level::Agent
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        let of = |tier: Option<&Tier>| tier.map(|tier| format!(" ({tier})")).unwrap_or_default();
        let (mut text, is_change) = match self {
            SkillRequest::Add { tier, folder, files } => {
                let (name, digest) = (folder.0.file_name().unwrap_or_default(), files.digest().unwrap_or_default());
                (format!("skill add {}@{digest}{}", printable(name), of(Some(tier))), true)
            }
            SkillRequest::Upload { digest, .. } => (format!("skill upload {}", printable(digest)), false),
            SkillRequest::AddUploaded { tier, folder, digest } => {
                let name = folder.0.file_name().unwrap_or_default();
                (format!("skill add {}@{}{}", printable(name), printable(digest), of(Some(tier))), true)
            }
            SkillRequest::List { .. } => ("skill ls".into(), false),
            SkillRequest::Show { name, .. } => (format!("skill show {}", printable(name)), false),
            SkillRequest::Approve { name, tier, digest } => {
                (format!("skill approve {}@{}{}", printable(name), printable(digest), of(tier.as_ref())), true)
            }
            SkillRequest::Remove { name, tier } => (format!("skill rm {}{}", printable(name), of(tier.as_ref())), true),
        };
        text.truncate(text.floor_char_boundary(1024));
        (text, is_change)
    }
}

/// The reply to a [`SkillRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum SkillResponse {
    Skill(Box<SkillInfo>),
    Skills(Vec<SkillInfo>),
    Content(Box<SkillContent>),
}

/// A skill. Only those who may change it get `folder` and `pending`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SkillInfo {
    /// Its name, in Unicode's normal form KC.
    pub name: String,
    /// Whose it is.
    #[serde(flatten)]
    pub tier: Tier,
    /// Where it was last added from.
    pub folder: Option<RawPath>,
    /// The version that agents see.
    pub approved: Option<SkillVersion>,
    /// A newer version that awaits approval.
    pub pending: Option<SkillVersion>,
}

impl SkillInfo {
    /// The version that was added last.
    pub fn newest(&self) -> Option<&SkillVersion> {
        self.pending.as_ref().or(self.approved.as_ref())
    }
}

/// One version of a skill.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SkillVersion {
    /// The digest of its files.
    pub digest: String,
    /// What it is for.
    pub description: String,
    /// Who approved it or, until then, who added it.
    pub by: String,
    /// When, in milliseconds since 1970.
    pub time_ms: i64,
}

/// The files of one version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SkillContent {
    /// The skill.
    #[serde(flatten)]
    pub skill: SkillInfo,
    /// The version's digest.
    pub digest: String,
    /// The fields at the top of its SKILL.md.
    pub frontmatter: serde_json::Value,
    /// Its files.
    pub files: Bundle,
    /// The SHA-256 of each of them, in hexadecimal.
    pub hashes: Vec<String>,
}
