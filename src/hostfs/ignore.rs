//! [`Ignore`]: decides what git would ignore in a tracked directory. Nothing outside the directory is read.

use std::collections::{BTreeSet, HashMap};

use gix_ignore::glob::Pattern;
use nexus_history::plain::{ancestors, join, matches, names};
use nexus_history::units::GIT;

use crate::disk::split;

/// Returns the content of a small file.
pub type ReadFile<'a> = dyn Fn(&[u8]) -> Option<Vec<u8>> + 'a;

/// The rules that have been read so far.
#[derive(Default)]
pub struct Ignore {
    /// The user's own rules.
    user_rules: String,
    /// The rules of each directory, in ascending precedence.
    rules: HashMap<Vec<u8>, Vec<Pattern>>,
    /// For each directory that was asked about, whether it is ignored.
    directories: HashMap<Vec<u8>, bool>,
    /// The paths in the index of the top directory's repository.
    indexed: Option<BTreeSet<Vec<u8>>>,
}

impl Ignore {
    pub fn with_user_rules(user_rules: &str) -> Ignore {
        Ignore { user_rules: user_rules.to_owned(), ..Ignore::default() }
    }

    /// Returns the outermost ignored entry at or above a path. `.git` counts as ignored, and nothing in the index does.
    pub fn top<'a>(&mut self, path: &'a [u8], is_dir: bool, read: &ReadFile<'_>) -> Option<&'a [u8]> {
        let mut dirs: Vec<_> = ancestors(path).map(|(dir, _)| dir).filter(|dir| !dir.is_empty()).collect();
        dirs.reverse();
        let top = match dirs.into_iter().find(|dir| self.ignores_directory(dir, read)) {
            Some(dir) => dir,
            None => Some(path).filter(|path| !path.is_empty() && self.matches(path, is_dir, read))?,
        };
        let indexed = self.indexed.get_or_insert_with(|| {
            let index = read(b".git/index").and_then(|index| nexus_history::tracked_paths(&index));
            index.into_iter().flatten().collect()
        });
        (!indexed.contains(path)).then_some(top)
    }

    fn ignores_directory(&mut self, dir: &[u8], read: &ReadFile<'_>) -> bool {
        if let Some(known) = self.directories.get(dir) {
            return *known;
        }
        let is_ignored = self.matches(dir, true, read);
        self.directories.insert(dir.to_vec(), is_ignored);
        is_ignored
    }

    /// Whether a rule ignores the path itself.
    fn matches(&mut self, path: &[u8], is_dir: bool, read: &ReadFile<'_>) -> bool {
        if split(path).1 == GIT {
            return true;
        }
        for (dir, rest) in ancestors(path) {
            let user_rules = &self.user_rules;
            let rules = self.rules.entry(dir.to_vec()).or_insert_with(|| {
                let of_user = dir.is_empty().then(|| user_rules.clone().into_bytes());
                let texts = [of_user, read(&join(dir, b".git/info/exclude")), read(&join(dir, b".gitignore"))];
                texts.iter().flatten().flat_map(|text| gix_ignore::parse(text, false)).map(|(rule, ..)| rule).collect()
            });
            if let Some(rule) = rules.iter().rev().find(|rule| matches(rule, rest, is_dir)) {
                return !rule.is_negative();
            }
        }
        false
    }

    /// Whether a later three-way merge or diff may need this version of a file, and not only its size and time.
    pub fn is_worth_keeping(&mut self, path: &[u8], size_bytes: u64, read: &ReadFile<'_>) -> bool {
        /// An index or `packed-refs` is merged by its entries, however large it is.
        const MAX_GIT_FILE_BYTES: u64 = 64 << 20;
        let mut in_git = names(path).skip_while(|name| *name != GIT).peekable();
        if in_git.peek().is_some() {
            return size_bytes <= MAX_GIT_FILE_BYTES && !in_git.any(|name| name == b"objects");
        }
        size_bytes <= nexus_history::MAX_TEXT_BYTES && self.top(path, false, read).is_none()
    }
}
