//! Reads a repository's refs, whether they are loose, packed or in a reftable.

use std::collections::{BTreeMap, BTreeSet};

use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, Result};

use super::reftable::{self, Sections, Stack};
use crate::rules::{Files, Subtree, path};

pub const HEAD: &[u8] = b"HEAD";
pub const HEAD_LOG: &[u8] = b"logs/HEAD";
pub const STASH: &[u8] = b"refs/stash";
/// The list of stashes.
const STASH_LOG: &[u8] = b"logs/refs/stash";
pub const PACKED_REFS: &[u8] = b"packed-refs";
/// A longer file is no loose ref.
const MAX_REF_BYTES: u64 = 8 << 10;
/// The most refs of a repository, and the most entries of a reflog.
const MAX_REFS: usize = 2_000_000;
/// Enough for that many lines.
const MAX_LIST_BYTES: u64 = 256 << 20;
/// Git could not open a loose ref with a longer path.
const MAX_NAME_BYTES: usize = 4096;
/// The longest chain of symbolic refs that git follows.
const MAX_SYMBOLIC_DEPTH: usize = 5;

/// Refs by their full names, such as `refs/heads/main`. A value is an object id in hexadecimal, or `ref: NAME`.
pub type Refs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns `HEAD` and all refs below `refs/`. Fails with [`Error::NotSupported`] if their format cannot be read.
pub fn read(git_dir: &dyn Files) -> Result<Refs> {
    if !reftable::is_used_by(git_dir)? {
        return read_loose(git_dir);
    }
    let mut refs = Stack::read(git_dir, Sections::Refs)?.refs();
    refs.retain(|name, _| name == HEAD || !is_root_name(name));
    Ok(refs)
}

/// Returns the value of `HEAD`: a commit, or `ref: NAME`.
pub fn read_head(git_dir: &dyn Files) -> Result<Option<Vec<u8>>> {
    if reftable::is_used_by(git_dir)? {
        return Ok(Stack::read(git_dir, Sections::Refs)?.refs().remove(HEAD));
    }
    Ok(git_dir.content(HEAD, MAX_REF_BYTES)?.map(|text| text.trim_ascii().to_vec()))
}

/// Returns the text of a ref's reflog, which is empty if it has none.
pub fn read_log(git_dir: &dyn Files, name: &[u8]) -> Result<Vec<u8>> {
    if reftable::is_used_by(git_dir)? {
        return Ok(Stack::read(git_dir, Sections::RefsAndLogs)?.log(name));
    }
    read_lines(git_dir, &path::join(b"logs", name))
}

/// Says why the refs or the index of a repository cannot be undone, if that is what an error of reading them means.
pub fn describe_unreadable(error: &Error) -> Option<&'static str> {
    match error {
        Error::FileTooLarge => Some("its refs, reflogs or index are too large to undo"),
        Error::NotSupported => Some("its refs are damaged or in an unknown format, so they cannot be undone"),
        _ => None,
    }
}

/// Returns the refs that files of their own and `packed-refs` define, whichever format the repository has.
pub(super) fn read_loose(git_dir: &dyn Files) -> Result<Refs> {
    let mut refs = read_packed(git_dir)?;
    let mut pending = vec![HEAD.to_vec(), b"refs".to_vec()];
    while let Some(name) = pending.pop() {
        if refs.len() + pending.len() > MAX_REFS {
            return Err(Error::FileTooLarge);
        }
        let Some(file) = git_dir.stat(&name)? else { continue };
        match file.kind {
            FileKind::Directory if name.len() < MAX_NAME_BYTES => pending.extend(git_dir.paths_in(&name)?),
            FileKind::Regular if file.size_bytes <= MAX_REF_BYTES && !name.ends_with(b".lock") => {
                let value = git_dir.read_at(&name, 0, file.size_bytes)?.trim_ascii().to_vec();
                refs.insert(name, value);
            }
            _ => {}
        }
    }
    Ok(refs)
}

/// Returns the refs of a repository, and those of its further working trees under their paths.
pub fn read_with_worktrees(git_dir: &dyn Files) -> Result<Refs> {
    let mut all = read(git_dir)?;
    for worktree in git_dir.paths_in(b"worktrees")? {
        let own = read(&Subtree { files: git_dir, dir: &worktree })?;
        all.extend(own.into_iter().map(|(name, value)| (path::join(&worktree, &name), value)));
        if all.len() > MAX_REFS {
            return Err(Error::FileTooLarge);
        }
    }
    Ok(all)
}

/// Returns the refs in `packed-refs`, some of which a loose ref may override.
pub(super) fn read_packed(git_dir: &dyn Files) -> Result<Refs> {
    Ok(packed(&read_lines(git_dir, PACKED_REFS)?))
}

/// Returns the text of `packed-refs` or of a reflog, which is empty if there is no such file.
pub(super) fn read_lines(git_dir: &dyn Files, path: &[u8]) -> Result<Vec<u8>> {
    let text = git_dir.content(path, MAX_LIST_BYTES)?.unwrap_or_default();
    // Each line takes memory once it is parsed, however short it is.
    if text.iter().filter(|byte| **byte == b'\n').count() > MAX_REFS { Err(Error::FileTooLarge) } else { Ok(text) }
}

/// Returns the refs in the text of `packed-refs`.
pub fn packed(text: &[u8]) -> Refs {
    let lines = text.split(|byte| *byte == b'\n').filter_map(parse_packed);
    lines.map(|packed| (packed.name.to_vec(), packed.id.to_vec())).collect()
}

/// Returns whether a file of a git directory may be all that leads to a commit. A remote has those of its own refs.
pub fn holds_own_tips(file: &[u8]) -> bool {
    let is_local_ref = file.starts_with(b"refs/") && !file.starts_with(b"refs/remotes/") && !file.ends_with(b".lock");
    is_local_ref || [HEAD, PACKED_REFS, STASH_LOG].contains(&file)
}

/// Returns the values in the text of a file for which [`holds_own_tips`] is true.
pub fn own_tips_in(file: &[u8], text: &[u8]) -> Vec<Vec<u8>> {
    match file {
        PACKED_REFS => packed(text).into_iter().filter(|(name, _)| holds_own_tips(name)).map(|(_, id)| id).collect(),
        STASH_LOG => super::reflog::new_ids(text).map(<[u8]>::to_vec).collect(),
        _ => vec![text.trim_ascii().to_vec()],
    }
}

/// Returns the values of the refs and stashes of a reftable that may be all that leads to a commit.
pub fn own_tips_of(stack: &Stack) -> BTreeSet<Vec<u8>> {
    let files = stack.to_loose().0;
    files.iter().filter(|(file, _)| holds_own_tips(file)).flat_map(|(file, text)| own_tips_in(file, text)).collect()
}

/// Returns the name of the ref that a symbolic ref's value points to.
pub fn target(value: &[u8]) -> Option<&[u8]> {
    value.strip_prefix(b"ref:").map(<[u8]>::trim_ascii)
}

/// Returns the value that a ref leads to, or `None` if that does not exist, as before the first commit.
pub fn resolve<'a>(refs: &'a Refs, name: &[u8]) -> Option<&'a [u8]> {
    let mut value = refs.get(name)?;
    for _ in 0..MAX_SYMBOLIC_DEPTH {
        match target(value) {
            Some(target) => value = refs.get(target)?,
            None => break,
        }
    }
    Some(value)
}

/// Returns whether a name is that of a ref, and safe as a path in a git directory.
pub fn is_plain_name(name: &[u8]) -> bool {
    let is_plain = |part: &[u8]| (1..=255).contains(&part.len()) && !part.starts_with(b".") && !part.contains(&0);
    name.starts_with(b"refs/") && name.len() < MAX_NAME_BYTES && name.split(|byte| *byte == b'/').all(is_plain)
}

/// Returns whether a name is that of a ref outside `refs/`, such as `HEAD` or `ORIG_HEAD`.
pub(super) fn is_root_name(name: &[u8]) -> bool {
    (1..=255).contains(&name.len()) && name.iter().all(|byte| byte.is_ascii_uppercase() || *byte == b'_')
}

/// A line of `packed-refs` that defines a ref.
struct PackedRef<'a> {
    id: &'a [u8],
    name: &'a [u8],
}

fn parse_packed(line: &[u8]) -> Option<PackedRef<'_>> {
    let (id, name) = line.split_at(line.iter().position(|byte| *byte == b' ')?);
    let name = name.trim_ascii();
    // The name becomes a path when the ref is written as a loose one.
    (id.iter().all(u8::is_ascii_hexdigit) && is_plain_name(name)).then_some(PackedRef { id, name })
}

/// Returns the text of `packed-refs` without the refs that `is_removed` selects, and without lines that git would refuse.
pub fn remove_packed(text: &[u8], is_removed: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut is_skipping = false;
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        // A line that starts with `^` has the commit of the tag above it.
        if !line.starts_with(b"^") {
            let is_header = kept.is_empty() && line.starts_with(b"# pack-refs with:");
            is_skipping = parse_packed(line).map_or(!is_header, |packed| is_removed(packed.name));
        }
        if !is_skipping {
            kept.extend_from_slice(line);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packed_tag_is_removed_with_its_peeled_line() {
        let text = b"# pack-refs with: peeled \naa refs/heads/main\nbb refs/tags/v1\n^cc\ndd refs/tags/v2\n^ee\n";
        let kept = remove_packed(text, |name| name == b"refs/tags/v1");
        assert_eq!(kept, b"# pack-refs with: peeled \naa refs/heads/main\ndd refs/tags/v2\n^ee\n");
    }

    #[test]
    fn a_packed_name_cannot_lead_out_of_refs() {
        assert!(parse_packed(b"aa refs/heads/main").is_some());
        for line in ["aa refs/../config", "aa hooks/pre-commit", "aa refs//x", "# refs/heads/main"] {
            assert!(parse_packed(line.as_bytes()).is_none(), "{line}");
        }
    }
}
