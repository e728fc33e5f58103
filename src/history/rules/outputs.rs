//! [`BuildOutputs`]: tells what a build has made from what it reads.
//!
//! make compares times, so an undo must treat the two in opposite ways. A source gets the current time, because something may
//! have been built from the version that goes. An output gets its old time back, because it may have been out of date.

use std::collections::HashMap;

use nexus_kernel::Result;

use super::ignore::{IgnoreRules, SharedFiles};
use super::makefile::Makefile;
use super::path;
use super::units::GIT;

/// How programs, objects and libraries begin: ELF, ar, WebAssembly, Java classes and LLVM bitcode.
const COMPILED: [&[u8]; 5] = [b"\x7fELF", b"!<ar", b"\0asm", b"\xca\xfe\xba\xbe", b"BC\xc0\xde"];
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

    fn examine(&mut self, file: &[u8]) -> Result<bool> {
        let mut is_input = SETTINGS.iter().any(|end| file.ends_with(end));
        for (dir, rest) in path::ancestors(file) {
            let files = super::Subtree { files: &*self.files, dir };
            let makefile = self.makefiles.entry(dir.to_vec()).or_insert_with(|| Makefile::read(&files));
            let name = String::from_utf8_lossy(rest);
            if makefile.makes(&name, &files) {
                return Ok(true);
            }
            is_input |= makefile.reads(&name);
        }
        let looks_built = self.is_in_ignored_directory(file)?
            || !is_input && self.ignore.ignores(file, false)?
            || self.is_compiled(file)?;
        Ok(looks_built && !self.ignore.tracks(file)?)
    }

    fn is_compiled(&self, file: &[u8]) -> Result<bool> {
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
