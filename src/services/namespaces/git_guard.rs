//! [`GitPlace`]: the allow-list of `--protect-git`, applied one name at a time.
//!
//! Git runs the programs that a repository's hooks and configuration name, so a command that can change those escapes
//! when its owner next runs git. In a git directory, only what holds data can therefore be changed. Nor can a git
//! directory be made, since its configuration would be the command's own. Git takes a directory for one if it is called
//! `.git`, or has `HEAD` beside `objects` or `commondir`, so every writable directory lacks the right to one of those.
//!
//! What the configuration names outside the git directory gets ordinary read-only rules; see `agents::survey`.

use super::copies::conflict_original;

/// The files of a git directory that hold only data. Each may also have a `.lock` file.
const DATA_FILES: [&str; 20] = [
    "index",
    "packed-refs",
    "packed-refs.new",
    "shallow",
    "gc.pid",
    "gc.log",
    "AUTO_MERGE",
    "CHERRY_PICK_HEAD",
    "FETCH_HEAD",
    "MERGE_HEAD",
    "ORIG_HEAD",
    "REBASE_HEAD",
    "REVERT_HEAD",
    "MERGE_AUTOSTASH",
    "MERGE_MODE",
    "MERGE_MSG",
    "MERGE_RR",
    "SQUASH_MSG",
    "COMMIT_EDITMSG",
    "TAG_EDITMSG",
];
/// The starts of the names of its temporary files, and of the parts of a split index.
const DATA_PREFIXES: [&str; 6] = ["HEAD.lock", "index.", "next-index-", "sharedindex", "shallow_", "NOTES_EDITMSG"];

/// What a path is to git.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum GitPlace {
    /// `--protect-git` was not given.
    #[default]
    Unguarded,
    /// Outside all git directories.
    WorkTree,
    /// A git directory itself: `.git`, a bare repository, or that of a submodule or linked working tree.
    GitDir,
    /// `modules` or `worktrees`, or a directory between that and a git directory.
    Container,
    Head,
    Objects,
    /// `objects/info`, which has `alternates`.
    ObjectsInfo,
    /// `info`, which has `attributes`.
    Info,
    /// Refs and their logs, which may be called `HEAD`.
    Refs,
    /// Other data.
    Data,
    Protected,
}

impl GitPlace {
    /// The names that [`GitPlace::descend`] tells from the others in a directory that can get any other name.
    pub const MEANINGFUL_NAMES: [&str; 5] = [".git", "HEAD", "objects", "commondir", "info"];

    /// The place of a name in this directory, as far as the name tells.
    pub fn descend(self, name: &[u8]) -> GitPlace {
        use GitPlace::*;
        let starts_with = |prefix: &str| name.starts_with(prefix.as_bytes());
        match (self, name) {
            (Unguarded | Protected | Container, _) => self,
            (WorkTree, _) if is_dot_git(name) => GitDir,
            (_, b".git") | (WorkTree | Objects | Data, b"HEAD") | (Refs, b"objects" | b"commondir") => Protected,
            (WorkTree | Refs | Data, _) => self,
            (GitDir, b"HEAD") => Head,
            (GitDir, b"objects") => Objects,
            (GitDir, b"info") => Info,
            (GitDir, b"refs" | b"logs" | b"reftable") => Refs,
            (GitDir, b"modules" | b"worktrees") => Container,
            (GitDir, b"lfs" | b"rr-cache") => Data,
            (GitDir, _) if is_data_file(name) || DATA_PREFIXES.into_iter().any(starts_with) => Data,
            (Objects, b"info") => ObjectsInfo,
            (Objects, _) => Data,
            (ObjectsInfo, _) if starts_with("packs") || starts_with("commit-graph") => Data,
            // `git gc` lists the refs there.
            (Info, _) if starts_with("refs") => Data,
            (GitDir | Head | ObjectsInfo | Info, _) => Protected,
        }
    }

    /// Corrects the result of [`GitPlace::descend`] by what is there. `is_directory` is false for a new name, and
    /// `has` says whether the directory has an entry.
    pub(super) fn refine<E>(
        self,
        is_directory: impl FnOnce() -> bool,
        has: impl Fn(&[u8]) -> Result<bool, E>,
    ) -> Result<GitPlace, E> {
        use GitPlace::*;
        if !matches!(self, GitDir | WorkTree | Container) {
            return Ok(self);
        }
        if !is_directory() {
            return Ok(if self == GitDir { Protected } else { self });
        }
        Ok(if self == GitDir || is_git_directory(has)? { GitDir } else { self })
    }

    pub fn is_read_only(self) -> bool {
        matches!(self, GitPlace::Protected | GitPlace::Container)
    }

    /// Whether the name can be neither removed nor moved, because a git directory is recognised by it.
    pub fn is_fixed(self) -> bool {
        matches!(self, GitPlace::GitDir | GitPlace::Head | GitPlace::Objects)
    }

    /// Whether it is a git directory or in one. A symbolic link there would redirect the writes of the owner's git.
    pub fn is_in_git_directory(self) -> bool {
        !matches!(self, GitPlace::Unguarded | GitPlace::WorkTree)
    }
}

/// Whether a name is `.git`, or that of its conflict copy, which may come to replace it.
pub(crate) fn is_dot_git(name: &[u8]) -> bool {
    name.starts_with(b".git") && (name == b".git" || conflict_original(name).is_some_and(|name| name == b".git"))
}

/// Whether a directory with these entries is a git directory, whatever its name.
pub(crate) fn is_git_directory<E>(has: impl Fn(&[u8]) -> Result<bool, E>) -> Result<bool, E> {
    Ok(has(b"HEAD")? && (has(b"objects")? || has(b"commondir")?))
}

fn is_data_file(name: &[u8]) -> bool {
    let name = name.strip_suffix(b".lock").unwrap_or(name);
    DATA_FILES.iter().any(|file| file.as_bytes() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(path: &str) -> GitPlace {
        path.split('/').fold(GitPlace::WorkTree, |dir, name| dir.descend(name.as_bytes()))
    }

    #[test]
    fn only_data_can_be_changed_in_a_git_directory() {
        let data = "HEAD HEAD.lock index.lock objects/ab/tmp_obj_1 objects/info/packs refs/heads/config logs/HEAD";
        for path in data.split(' ') {
            assert!(!place(&format!("a/.git/{path}")).is_read_only(), "{path}");
        }
        let rest = "config config.lock config.worktree commondir hooks hooks/a info/attributes modules/a/logs/config \
                    objects/info/alternates rebase-merge/git-rebase-todo something-new";
        for path in rest.split(' ') {
            assert!(place(&format!("a/.git/{path}")).is_read_only(), "{path}");
            assert!(place(&format!(".git.conflict-b-2030-01-02/{path}")).is_read_only(), "{path}");
        }
    }

    #[test]
    fn no_writable_directory_can_become_a_git_directory() {
        for dir in ["src", ".git/refs/a", ".git/logs", ".git/objects", ".git/objects/a", ".git/lfs", ".git/info"] {
            let can_have = |name: &[u8]| Ok::<_, ()>(!place(dir).descend(name).is_read_only());
            assert_eq!(is_git_directory(can_have), Ok(false), "{dir}");
            let new = place(dir).descend(b".git").refine(|| false, can_have);
            assert_eq!(new, Ok(GitPlace::Protected), "{dir}");
        }
    }
}
