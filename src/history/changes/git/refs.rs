//! Reads a repository's refs, whether they are loose or packed.

use std::collections::BTreeMap;

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use crate::changes::path;
use crate::changes::view::View;

pub const HEAD: &[u8] = b"HEAD";
pub const PACKED_REFS: &[u8] = b"packed-refs";
/// A longer file is no loose ref.
const MAX_REF_BYTES: u64 = 8 << 10;
/// Enough for two million packed refs.
pub const MAX_PACKED_BYTES: u64 = 256 << 20;

/// Refs by their full names, such as `refs/heads/main`. A value is an object id in hexadecimal, or `ref: NAME`.
pub type Refs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns `HEAD` and all refs below `refs/`. A repository in the reftable format appears to have only a `HEAD`.
pub fn read(view: &View, git_dir: Ino) -> Result<Refs> {
    let mut refs = read_packed(view, git_dir)?;
    let mut pending = vec![HEAD.to_vec(), b"refs".to_vec()];
    while let Some(name) = pending.pop() {
        let Some(file) = view.find(git_dir, &name)? else { continue };
        match file.inode.kind {
            FileKind::Directory => {
                pending.extend(view.list(file.ino)?.iter().map(|entry| path::join(&name, &entry.name)))
            }
            FileKind::Regular if file.inode.size <= MAX_REF_BYTES && !name.ends_with(b".lock") => {
                refs.insert(name, view.read(file.ino, 0, file.inode.size)?.trim_ascii().to_vec());
            }
            _ => {}
        }
    }
    Ok(refs)
}

/// Returns the refs in `packed-refs`, some of which a loose ref may override.
pub fn read_packed(view: &View, git_dir: Ino) -> Result<Refs> {
    Ok(packed(&view.read_small(git_dir, PACKED_REFS, MAX_PACKED_BYTES)?.unwrap_or_default()))
}

/// Returns the refs in the text of `packed-refs`.
pub fn packed(text: &[u8]) -> Refs {
    let lines = text.split(|byte| *byte == b'\n').filter_map(parse_packed);
    lines.map(|packed| (packed.name.to_vec(), packed.id.to_vec())).collect()
}

/// Returns the name of the ref that a symbolic ref's value points to.
pub fn target(value: &[u8]) -> Option<&[u8]> {
    value.strip_prefix(b"ref:").map(<[u8]>::trim_ascii)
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
    let is_plain = name.split(|byte| *byte == b'/').all(|part| !part.is_empty() && !part.starts_with(b"."));
    (id.iter().all(u8::is_ascii_hexdigit) && name.starts_with(b"refs/") && is_plain).then_some(PackedRef { id, name })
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
