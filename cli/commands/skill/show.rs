//! Prints the list of skills, and one version of a skill.

use std::path::Path;

use nexus_errors::error;
use nexus_kernel::util::text::printable;
use nexus_services::api::skills::{FILE_NAMES, SkillContent, SkillInfo, SkillVersion};
use serde::Serialize;

use super::folder::Folder;
use crate::exit::CommandResult;
use crate::output::{Format, field, section, size, table};
use crate::services::{or_dash, time};

/// A reply, with what only this machine can tell.
#[derive(Serialize)]
struct Checked<'a, T> {
    #[serde(flatten)]
    reply: &'a T,
    folder_state: Option<Folder>,
}

fn state(skill: &SkillInfo, folder: Option<Folder>) -> String {
    match (&skill.pending, folder) {
        (_, Some(Folder::Changed)) => "the folder has changed, and needs a new `skill add` and approval".into(),
        (Some(version), _) => format!("{} needs approval", short(&version.digest)),
        (None, Some(Folder::Missing)) => "approved; its folder cannot be read here".into(),
        (None, _) => "approved".into(),
    }
}

pub(super) fn list(skills: &[SkillInfo], format: Format) -> CommandResult {
    let checked: Vec<_> = skills.iter().map(|reply| Checked { reply, folder_state: Folder::of(reply) }).collect();
    let rows = checked.iter().map(|Checked { reply: skill, folder_state }| {
        let approved = or_dash(skill.approved.as_ref().map(|version| short(&version.digest)));
        [skill.name.clone(), skill.tier.to_string(), approved, state(skill, *folder_state)]
    });
    format.print(&table(["NAME", "TIER", "APPROVED", "STATE"], rows), &checked)
}

/// Prints a version and its SKILL.md, or only `file`.
pub(super) fn content(content: &SkillContent, file: Option<&Path>, format: Format) -> CommandResult {
    let SkillContent { skill, digest, files, .. } = content;
    let checked = Checked { reply: content, folder_state: Folder::of(skill) };
    let text =
        |bytes: &[u8]| Vec::from_iter(String::from_utf8_lossy(bytes).lines().map(|line| line.replace('\t', "    ")));
    if let Some(path) = file {
        let bytes =
            files.get(path).ok_or_else(|| error!(NotFound, "{} has no file {}", skill.name, printable(path)))?;
        return format.print(&text(bytes), &files.0.iter().find(|file| file.path.0 == path));
    }
    let version = |label, version: &Option<SkillVersion>| {
        let SkillVersion { digest, by, time_ms, .. } = version.as_ref()?;
        Some(field(label, format!("{} by {by} at {}", short(digest), time(time_ms / 1000))))
    };
    let mut lines = vec![
        format!("{}@{digest}", skill.name),
        field("tier", &skill.tier),
        field("state", state(skill, checked.folder_state)),
    ];
    lines.extend(skill.folder.iter().map(|folder| field("folder", printable(&folder.0))));
    lines.extend(version("approved", &skill.approved).into_iter().chain(version("added", &skill.pending)));
    let rows = files.0.iter().map(|file| {
        let mode = if file.executable { "r-x" } else { "r--" };
        [mode.to_owned(), size(file.content.0.len() as u64), printable(&file.path.0).to_string()]
    });
    lines.extend(section(table(["MODE", "SIZE", "FILE"], rows)));
    lines.push(String::new());
    lines.extend(text(FILE_NAMES.into_iter().find_map(|name| files.get(name)).unwrap_or_default()));
    format.print(&lines, &checked)
}

/// The fewest digits that can name a version.
pub(super) const DIGITS: usize = 12;

pub(super) fn short(digest: &str) -> &str {
    digest.get(..DIGITS).unwrap_or(digest)
}
