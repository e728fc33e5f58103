//! Recognises *generated* files, whose conflicts block nothing, because the next build or test makes them again.
//!
//! Being ignored by git is necessary, but not enough: `.env` and a database are ignored too, and nothing makes those again.

use nexus_kernel::Result;
use nexus_kernel::model::FileKind;

use super::steps::{Outcome, Policy, Step, carry};
use super::version::Version;
use crate::rules::ignore::build_directory_above;
use crate::rules::outputs::{BuildOutputs, COMPILED};
use crate::rules::{Files, path, units};

/// These are ordinary names too, so unlike `target` they do not let saved versions expire early.
const OUTPUT_DIRECTORIES: [&[u8]; 2] = [b"dist", b"build"];
const LOG_DIRECTORIES: [&[u8]; 2] = [b"log", b"logs"];
const LOG_EXTENSIONS: [&[u8]; 3] = [b"log", b"out", b"err"];
/// The extensions of what compilers write beside their sources.
const COMPILED_EXTENSIONS: [&[u8]; 9] = [b"a", b"class", b"d", b"lo", b"o", b"pyc", b"so", b"tsbuildinfo", b"wasm"];
const SECRET_EXTENSIONS: [&[u8]; 8] = [b"env", b"pem", b"key", b"p12", b"pfx", b"jks", b"keystore", b"tfvars"];
const SECRET_WORDS: [&[u8]; 7] = [b"env", b"key", b"id_", b"secret", b"token", b"credential", b"passw"];

fn extension(file: &[u8]) -> Option<&[u8]> {
    let name = path::file_name(file);
    name.get(name.iter().rposition(|byte| *byte == b'.')? + 1..)
}

fn has_extension(file: &[u8], extensions: &[&[u8]]) -> bool {
    extension(file).is_some_and(|own| extensions.contains(&own))
}

pub fn has_log_name(file: &[u8]) -> bool {
    has_extension(file, &LOG_EXTENSIONS) || matches!(path::file_name(file), b"log" | b"log.txt")
}

/// Whether a file that begins with these bytes is a program, an object file or a library.
pub fn is_compiled(start: &[u8]) -> bool {
    COMPILED.iter().any(|signature| start.starts_with(signature))
}

fn has_precious_name(file: &[u8]) -> bool {
    path::file_name(file).starts_with(b".env")
        || has_extension(file, &SECRET_EXTENSIONS)
        || units::has_database_extension(units::stem(file))
}

/// Whether a file or directory is generated if git ignores it, as far as its path tells.
pub fn has_generated_name(file: &[u8]) -> bool {
    let is_in_log_directory = path::names(file).any(|name| LOG_DIRECTORIES.contains(&name));
    // A log that has been rotated has a number or a date after its extension.
    let is_rotated_log = is_in_log_directory && path::file_name(file).windows(4).any(|part| part == b".log");
    // The path is extended by a dummy name, so that a build directory itself counts too.
    let is_output = build_directory_above(&path::join(file, b"-")).is_some()
        || path::names(file).any(|name| OUTPUT_DIRECTORIES.contains(&name))
        || has_extension(file, &COMPILED_EXTENSIONS);
    (is_output || is_rotated_log || has_log_name(file)) && !has_precious_name(file)
}

/// The generated files of a project.
pub struct Generated(pub BuildOutputs);

impl Generated {
    /// Whether the file at a path, which need not exist any more, is generated. One that cannot be examined is not.
    pub fn contains(&mut self, file: &[u8]) -> bool {
        self.examine(file) == Ok(true)
    }

    fn examine(&mut self, file: &[u8]) -> Result<bool> {
        if has_precious_name(file) || path::names(file).any(|name| name == units::GIT) || !self.0.is_ignored(file)? {
            return Ok(false);
        }
        if units::is_database(self.0.files(), units::stem(file))? {
            return Ok(false);
        }
        Ok(has_generated_name(file) || self.0.is_made_by_make(file) || self.0.is_compiled(file)?)
    }

    /// Whether a file has no extension, and git ignores it by its own name, as with `configure` or a program. That is too
    /// little to keep it from being merged, but its conflict has never blocked a rewind.
    fn may_be_program(&mut self, file: &[u8]) -> Result<bool> {
        let name = path::file_name(file).to_ascii_lowercase();
        let is_secret = SECRET_WORDS.iter().any(|word| name.windows(word.len()).any(|part| part == *word));
        if name.contains(&b'.') || is_secret || path::names(file).any(|name| name == units::GIT) {
            return Ok(false);
        }
        let is_regular = self.0.files().stat(file)?.is_some_and(|file| file.kind == FileKind::Regular);
        // If this made-up name is ignored too, the rule is for a directory or a pattern, and not for this name.
        let sibling = [file, b".other"].concat();
        Ok(is_regular
            && self.0.is_ignored(file)?
            && !self.0.is_ignored(&sibling)?
            && !units::is_database(self.0.files(), file)?)
    }

    /// Whether the path that an undo keeps is generated, or is a directory in which only generated files are left.
    /// `result` has the files as the undo leaves them.
    fn excuses(&mut self, result: &dyn Files, kept: &[u8]) -> Result<bool> {
        let mut pending = vec![kept.to_vec()];
        while let Some(path) = pending.pop() {
            if self.contains(&path) || self.may_be_program(&path)? {
                continue;
            }
            let entries = result.paths_in(&path)?;
            // This is a file that is not generated, or an empty directory.
            if entries.is_empty() {
                return Ok(false);
            }
            pending.extend(entries);
        }
        Ok(true)
    }

    /// Takes the generated paths out of those that an undo keeps. Returns the note that says so, if there were any.
    pub fn excuse<P>(
        &mut self,
        result: &dyn Files,
        kept: &mut Vec<P>,
        path_of: impl Fn(&P) -> Option<Vec<u8>>,
    ) -> Option<String> {
        let before = kept.len();
        kept.retain(|one| path_of(one).is_none_or(|path| self.excuses(result, &path) != Ok(true)));
        match before - kept.len() {
            0 => None,
            1 => Some("build output stays as it is at 1 path: build again".to_owned()),
            count => Some(format!("build output stays as it is at {count} paths: build again")),
        }
    }
}

/// Like [`carry`], for a generated file. It is never merged: that would give a file that no build has made, with a time
/// that says that it is up to date.
pub fn carry_generated<V: Version>(now: Option<V>, steps: &[Step<V>]) -> Outcome<V> {
    let mut outcome = carry(now, steps, Policy::default());
    if !outcome.is_clean() {
        let is_lost = outcome.is_lost;
        outcome.hold();
        outcome.report(crate::ConflictKind::BothChanged, Policy::default());
        outcome.is_lost = is_lost;
    }
    outcome
}
