//! The tools that list and search directories.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use serde::{Deserialize, Serialize};

use super::call::{Answer, Call, MAX_RESULT_BYTES};
use crate::failure::failure;
use crate::scope::Scope;

/// The most directory entries that one call reads.
const MAX_ENTRIES: usize = 200_000;
const MAX_DEPTH: usize = 100;
const MAX_PATTERNS: usize = 256;
const MAX_PATTERN_BYTES: usize = 1024;
/// Bounds the nesting of `{a,b}`, which the glob compiler follows recursively.
const MAX_PATTERN_GROUPS: usize = 32;

pub(super) fn allowed(call: &Call<'_>) -> CodedResult<Answer> {
    let dirs: Vec<_> = call.scope.dirs().iter().map(|dir| dir.to_string_lossy()).collect();
    Ok(Answer::Text(format!("Allowed directories:\n{}", dirs.join("\n"))))
}

pub(super) fn names(call: &Call<'_>) -> CodedResult<Answer> {
    let entries = Walk::new(call, Vec::new())?.read(Path::new(""))?;
    let lines: Vec<_> = entries.iter().map(|entry| format!("{} {}", entry.mark(), entry.name)).collect();
    Ok(Answer::Text(lines.join("\n")))
}

pub(super) fn sizes(call: &Call<'_>) -> CodedResult<Answer> {
    #[derive(Deserialize, Default)]
    #[serde(rename_all = "lowercase")]
    enum Order {
        #[default]
        Name,
        Size,
    }

    let order = call.get_or_default("sortBy")?;
    let mut walk = Walk::new(call, Vec::new())?;
    let mut entries = walk.read(Path::new(""))?;
    for entry in entries.iter_mut().filter(|entry| entry.is_symlink) {
        let target = call.scope.follow(&walk.top.join(&entry.path)).ok();
        entry.size = target.and_then(|target| call.scope.fs.metadata(target).ok()).map_or(0, |target| target.len());
    }
    match order {
        Order::Name => entries.sort_by_cached_key(|entry| dictionary_key(&entry.name)),
        Order::Size => entries.sort_by_key(|entry| Reverse(entry.size)),
    }
    let mut text = String::new();
    for entry in &entries {
        let size = if entry.is_dir { String::new() } else { format!("{:>10}", size_text(entry.size)) };
        text += &format!("{} {:<30} {size}\n", entry.mark(), entry.name);
    }
    let files = entries.iter().filter(|entry| !entry.is_dir);
    let (count, total) = (files.clone().count(), files.fold(0, |total: u64, entry| total.saturating_add(entry.size)));
    let dirs = entries.len() - count;
    Ok(Answer::Text(format!("{text}\nTotal: {count} files, {dirs} directories\nCombined size: {}", size_text(total))))
}

pub(super) fn tree(call: &Call<'_>) -> CodedResult<Answer> {
    #[derive(Serialize)]
    struct Node {
        name: String,
        r#type: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        children: Option<Vec<Node>>,
    }

    fn nodes(walk: &mut Walk<'_>, dir: &Path, room: &mut usize) -> CodedResult<Vec<Node>> {
        let mut found = Vec::new();
        for entry in walk.read(dir)? {
            // The least that the entry's four lines take. A cut tree would not be valid JSON.
            let bytes = entry.name.len() + 24 + 16 * entry.path.iter().count();
            *room = room.checked_sub(bytes).ok_or_else(too_many)?;
            let children = entry.is_dir.then(|| nodes(walk, &entry.path, room)).transpose()?;
            found.push(Node { name: entry.name, r#type: if entry.is_dir { "directory" } else { "file" }, children });
        }
        Ok(found)
    }

    // In this tool only, a pattern without `*` matches at any depth.
    let anywhere = |pattern: String| if pattern.contains('*') { pattern } else { format!("**/{pattern}") };
    let excluded = call.get_or_default::<Vec<String>>("excludePatterns")?.into_iter().map(anywhere).collect();
    let found = nodes(&mut Walk::new(call, excluded)?, Path::new(""), &mut { MAX_RESULT_BYTES })?;
    let json = serde_json::to_string_pretty(&found).or_code(ErrorCode::InvalidInput)?;
    if json.len() > MAX_RESULT_BYTES { Err(too_many()) } else { Ok(Answer::Text(json)) }
}

pub(super) fn search(call: &Call<'_>) -> CodedResult<Answer> {
    let wanted = globs(&[call.get("pattern")?])?;
    let mut walk = Walk::new(call, call.get_or_default("excludePatterns")?)?;
    let mut pending = walk.read(Path::new(""))?;
    let mut text = String::new();
    pending.reverse();
    while let Some(entry) = pending.pop().filter(|_| text.len() <= MAX_RESULT_BYTES + 1) {
        let path = walk.top.join(&entry.path);
        if wanted.is_match(&entry.path) && (!entry.is_symlink || call.scope.follow(&path).is_ok()) {
            text += &format!("{}\n", path.display());
        }
        if entry.is_dir {
            pending.extend(walk.read(&entry.path)?.into_iter().rev());
        }
    }
    Ok(Answer::Text(if text.pop().is_some() { text } else { "No matches found".to_owned() }))
}

struct Entry {
    name: String,
    /// Relative to the top of the walk.
    path: PathBuf,
    is_dir: bool,
    is_symlink: bool,
    size: u64,
}

impl Entry {
    fn mark(&self) -> &'static str {
        if self.is_dir { "[DIR]" } else { "[FILE]" }
    }
}

/// Reads the directories below the argument `path`. Symbolic links below it are not followed.
struct Walk<'a> {
    scope: &'a Scope,
    top: PathBuf,
    excluded: GlobSet,
    entries_left: usize,
}

impl<'a> Walk<'a> {
    fn new(call: &Call<'a>, excluded: Vec<String>) -> CodedResult<Walk<'a>> {
        Ok(Walk { scope: call.scope, top: call.path()?, excluded: globs(&excluded)?, entries_left: MAX_ENTRIES })
    }

    /// The entries of a directory, which is relative to the top, in the order of their names' bytes.
    fn read(&mut self, dir: &Path) -> CodedResult<Vec<Entry>> {
        let (full, depth): (PathBuf, _) = (self.top.iter().chain(dir).collect(), dir.iter().count());
        if depth > MAX_DEPTH {
            return Err(
                error!(LimitExceeded, "'{}' is more than {MAX_DEPTH} levels deep", full.display()).hint("exclude it")
            );
        }
        let failed = |error| failure(&error, "scandir", &full);
        let listing = match self.scope.fs.read_dir(&full) {
            // It was removed during the walk.
            Err(error) if depth > 0 && error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            listing => listing.map_err(failed)?,
        };
        let mut entries = Vec::new();
        for entry in listing {
            self.entries_left = self.entries_left.checked_sub(1).ok_or_else(too_many)?;
            let entry = entry.map_err(failed)?;
            let (name, kind) = (entry.file_name(), entry.file_type());
            let (path, name) = (dir.join(&name), name.to_string_lossy().into_owned());
            if !self.excluded.is_match(&path) {
                let size = entry.metadata().map_or(0, |metadata| metadata.len());
                entries.push(Entry { name, path, is_dir: kind.is_dir(), is_symlink: kind.is_symlink(), size });
            }
        }
        entries.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(entries)
    }
}

fn too_many() -> CodedError {
    error!(LimitExceeded, "Too many entries").hint("choose a subdirectory, or use excludePatterns")
}

fn globs(patterns: &[String]) -> CodedResult<GlobSet> {
    let is_complex = |text: &String| text.len() > MAX_PATTERN_BYTES || text.matches('{').count() > MAX_PATTERN_GROUPS;
    if patterns.len() > MAX_PATTERNS || patterns.iter().any(is_complex) {
        return Err(error!(
            LimitExceeded,
            "Expected at most {MAX_PATTERNS} patterns, each of up to {MAX_PATTERN_BYTES} bytes and \
             {MAX_PATTERN_GROUPS} groups"
        ));
    }
    let mut set = GlobSetBuilder::new();
    for pattern in patterns {
        let glob = GlobBuilder::new(pattern).literal_separator(true).empty_alternates(true).build();
        set.add(glob.or_code(ErrorCode::InvalidInput)?);
    }
    set.build().or_code(ErrorCode::InvalidInput)
}

/// Orders ASCII names as Unicode collation does: punctuation, digits and letters, and only then by case.
fn dictionary_key(name: &str) -> (Vec<(usize, char)>, Reverse<String>) {
    const PUNCTUATION: &str = " _-,;:!?.'\"()[]{}@*/\\&#%`^+<=>|~$";
    let rank = |letter| (PUNCTUATION.find(letter).unwrap_or(PUNCTUATION.len()), letter);
    (name.to_lowercase().chars().map(rank).collect(), Reverse(name.to_owned()))
}

fn size_text(bytes: u64) -> String {
    let units = [(40, "TB"), (30, "GB"), (20, "MB"), (10, "KB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        // Halves round up, whereas the formatter would round them to even.
        Some((shift, unit)) => format!("{:.2} {unit}", (bytes as f64 / (1u64 << shift) as f64 * 100.0).round() / 100.0),
        None => format!("{bytes} B"),
    }
}
