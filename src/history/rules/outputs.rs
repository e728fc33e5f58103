//! [`BuildOutputs`]: tells what a build has made from what it reads.
//!
//! make compares times, so an undo must treat the two in opposite ways. A source gets the current time, because something may
//! have been built from the version that goes. An output gets its old time back, because it may have been out of date.

use std::collections::HashMap;

use nexus_kernel::Result;

use super::ignore::{IgnoreRules, SharedFiles};
use super::makefile::Makefile;
use super::units::GIT;
use super::{Files, path};

/// How programs, objects and libraries begin: ELF, ar, WebAssembly, Java classes and LLVM bitcode.
pub(super) const COMPILED: [&[u8]; 5] = [b"\x7fELF", b"!<ar", b"\0asm", b"\xca\xfe\xba\xbe", b"BC\xc0\xde"];
/// How the names of object files and libraries end.
#[cfg(feature = "cluster")]
const OBJECTS: [&[u8]; 7] = [b".o", b".obj", b".a", b".so", b".rlib", b".class", b".wasm"];
/// Local settings such as `config.h` are often ignored, and read by rules that no makefile spells out.
const SETTINGS: [&[u8]; 4] = [b".h", b".mk", b".config", b".env"];

pub struct BuildOutputs {
    files: SharedFiles,
    ignore: IgnoreRules,
    /// By directory.
    makefiles: HashMap<Vec<u8>, Makefile>,
}

impl BuildOutputs {
    pub fn new(files: SharedFiles, ignore: IgnoreRules) -> BuildOutputs {
        BuildOutputs { files, ignore, makefiles: HashMap::new() }
    }

    /// Whether a build has made the file at a path. One that cannot be examined counts as a source.
    pub fn contains(&mut self, file: &[u8]) -> bool {
        path::names(file).all(|name| name != GIT) && self.examine(file) == Ok(true)
    }

    /// Whether git ignores a file, or it is a program or an object file. Unlike [`BuildOutputs::contains`], this reads a
    /// file only if its mode or name suggests that.
    #[cfg(feature = "cluster")]
    pub(crate) fn is_ignored_or_compiled(&self, file: &[u8], mode: u32) -> bool {
        let examine = || -> Result<bool> {
            if OBJECTS.iter().any(|end| file.ends_with(end)) || mode & 0o111 != 0 && self.is_compiled(file)? {
                return Ok(true);
            }
            Ok((self.is_in_ignored_directory(file)? || self.ignore.ignores(file, false)?)
                && !self.ignore.tracks(file)?)
        };
        path::names(file).all(|name| name != GIT) && examine() == Ok(true)
    }

    pub(super) fn files(&self) -> &dyn Files {
        &*self.files
    }

    /// Whether git ignores a path, and tracks nothing there.
    pub(super) fn is_ignored(&self, file: &[u8]) -> Result<bool> {
        let is_matched = self.is_in_ignored_directory(file)? || self.ignore.ignores(file, self.files.is_dir(file)?)?;
        Ok(is_matched && !self.ignore.tracks(file)?)
    }

    /// Whether any makefile above a file passes a test, which gets the file's name and the files from there.
    fn ask_makefiles(&mut self, file: &[u8], test: fn(&Makefile, &str, &dyn Files) -> bool) -> bool {
        path::ancestors(file).any(|(dir, rest)| {
            let files = super::Subtree { files: &*self.files, dir };
            let makefile = self.makefiles.entry(dir.to_vec()).or_insert_with(|| Makefile::read(&files));
            test(makefile, &String::from_utf8_lossy(rest), &files)
        })
    }

    pub(super) fn is_made_by_make(&mut self, file: &[u8]) -> bool {
        self.ask_makefiles(file, |makefile, name, files| makefile.makes(name, files))
    }

    fn examine(&mut self, file: &[u8]) -> Result<bool> {
        if self.is_made_by_make(file) {
            return Ok(true);
        }
        let is_input = SETTINGS.iter().any(|end| file.ends_with(end))
            || self.ask_makefiles(file, |makefile, name, _| makefile.reads(name));
        let looks_built = self.is_in_ignored_directory(file)?
            || !is_input && self.ignore.ignores(file, false)?
            || self.is_compiled(file)?;
        Ok(looks_built && !self.ignore.tracks(file)?)
    }

    pub(super) fn is_compiled(&self, file: &[u8]) -> Result<bool> {
        Ok(self.files.size_of(file)?.is_some() && COMPILED.contains(&self.files.read_at(file, 0, 4)?.as_slice()))
    }

    fn is_in_ignored_directory(&self, file: &[u8]) -> Result<bool> {
        for (dir, _) in path::ancestors(file) {
            // A worktree has sources, although the project around it ignores it.
            if dir.is_empty() || self.files.exists(&path::join(dir, GIT))? {
                break;
            }
            if self.ignore.ignores(dir, true)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::rules::MemoryFiles;

    #[test]
    fn outputs_are_known_by_ignore_rules_content_and_makefiles() {
        let makefile =
            "OUT := site\n$(OUT)/all.txt: a.txt \\\n local.ini\n\tcat $^ >$@\n%.c: %.y ; yacc $<\nmain.c: main.h\n";
        let table = [
            (".gitignore", "out\ntrees\n*.pdf\nconfig.h\nlocal.ini", false),
            ("Makefile", makefile, false),
            ("out/deep/config.h", "", true),
            ("paper.pdf", "", true),
            ("app", "\x7fELF", true),
            ("site/all.txt", "", true),
            ("src/parser.c", "", true),
            ("src/parser.y", "", false),
            ("main.c", "", false),
            ("config.h", "", false),
            ("local.ini", "", false),
            ("trees/fix/.git", "", false),
            ("trees/fix/new.c", "", false),
        ];
        let files = Arc::new(MemoryFiles(table.map(|(path, text, _)| (path.into(), text.into())).into()));
        let mut outputs = BuildOutputs::new(files.clone(), IgnoreRules::new(files.clone(), files, None));
        for (path, _, is_output) in table {
            assert_eq!(outputs.contains(path.as_bytes()), is_output, "{path}");
        }
    }
}
