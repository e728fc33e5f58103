//! Merges the attributes of a file, and recognises the files that need care because they can be run.

use std::collections::BTreeMap;

use nexus_kernel::Result;
use nexus_kernel::model::XATTR_ACL_ACCESS;
use nexus_kernel::model::mode::{S_ISGID, S_ISUID};

pub(crate) const XATTR_CAPABILITY: &[u8] = b"security.capability";
const EXECUTE_BITS: u32 = 0o111;
/// Setuid, setgid and sticky.
const SPECIAL_BITS: u32 = 0o7000;
/// How programs and shared libraries start, and scripts that name their interpreter.
const PROGRAM_SIGNATURES: [&[u8]; 2] = [b"\x7fELF", b"#!"];
const SIGNATURE_BYTES: u64 = 4;
/// Files that an interpreter reads bit by bit while they run, and that need no signature.
const PROGRAM_SUFFIXES: [&[u8]; 5] = [b".sh", b".bash", b".zsh", b".ksh", b".jar"];

/// Extended attributes by name.
pub type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The attributes that diff shows and merge combines.
#[derive(Clone, PartialEq, Eq)]
pub struct Attributes {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub xattrs: Xattrs,
}

/// Returns whether a regular file with these attributes gives rights to whoever runs it.
pub(crate) fn is_privileged(attributes: &Attributes) -> bool {
    attributes.mode & (S_ISUID | S_ISGID) != 0 || attributes.xattrs.contains_key(XATTR_CAPABILITY)
}

/// Returns whether a file may be running, and so must be replaced rather than written in place. `read_start` returns so
/// many of its first bytes.
pub fn may_be_running(name: &[u8], mode: u32, read_start: impl FnOnce(u64) -> Result<Vec<u8>>) -> bool {
    let has_signature = |start: Vec<u8>| PROGRAM_SIGNATURES.iter().any(|signature| start.starts_with(signature));
    mode & EXECUTE_BITS != 0
        || PROGRAM_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        // A file that cannot be read now may still be running from Linux's cache.
        || read_start(SIGNATURE_BYTES).map_or(true, has_signature)
}

/// Returns the value of the side that changed it, or `None` if both did, differently.
fn three_way<T: PartialEq>(base: T, ours: T, theirs: T) -> Option<T> {
    if theirs == base { Some(ours) } else { (ours == base || ours == theirs).then_some(theirs) }
}

/// Merges the mode, the owner and each extended attribute separately. Returns `None` on a conflict.
pub(crate) fn merge_attributes(base: &Attributes, ours: &Attributes, theirs: &Attributes) -> Option<Attributes> {
    // The mode and the access ACL must agree, so they come from the same side.
    let [base_access, our_access, their_access] =
        [base, ours, theirs].map(|side| (side.mode, side.xattrs.get(XATTR_ACL_ACCESS)));
    let (mode, _) = three_way(base_access, our_access, their_access)?;
    let mut xattrs = Xattrs::new();
    for name in ours.xattrs.keys().chain(theirs.xattrs.keys()) {
        let value = three_way(base.xattrs.get(name), ours.xattrs.get(name), theirs.xattrs.get(name))?;
        xattrs.extend(value.map(|value| (name.clone(), value.clone())));
    }
    let uid = three_way(base.uid, ours.uid, theirs.uid)?;
    let gid = three_way(base.gid, ours.gid, theirs.gid)?;
    Some(Attributes { mode, uid, gid, xattrs })
}

/// Returns whether a patch in git's format, which has only the owner's execute bit, loses a change of attributes.
pub fn is_lost_in_patch(before: Option<Attributes>, after: Attributes, is_dir: bool) -> bool {
    let Some(before) = before else { return !after.xattrs.is_empty() || !is_dir && after.mode & SPECIAL_BITS != 0 };
    let carried = if is_dir || (before.mode ^ after.mode) & 0o100 == 0 { 0 } else { EXECUTE_BITS };
    Attributes { mode: before.mode | carried, ..before } != Attributes { mode: after.mode | carried, ..after }
}
