//! Finds the commits that a branch has made, and the refs that those get in the target.

use nexus_errors::{CodedError, error};

use super::objects::{HashKind, ObjectError, ObjectId, Problem, Result};
use super::refs::{HEAD, Refs, resolve, target};
use super::reftable;
use crate::rules::{Files, path};

/// The directory in `refs` that gets the commits.
pub(crate) const NAMESPACE: &str = "nexus";
/// The most git branches with new commits in one repository.
const MAX_TIPS: usize = 256;
/// Leaves room for git's `.lock` in a file name.
const MAX_NAME_BYTES: usize = 200;

/// The newest of a line of commits that the branch has made.
pub struct Tip {
    /// Its name in `refs/nexus`.
    pub name: String,
    /// The full name of the ref that has it in the branch.
    pub source: Vec<u8>,
    pub id: ObjectId,
}

impl Tip {
    /// The full name of its ref.
    pub fn reference(&self) -> String {
        format!("refs/{NAMESPACE}/{}", self.name)
    }
}

/// Returns the commits of `HEAD` and of git's branches in `refs` that are not old. The first is named after the
/// Nexus branch `branch`, and each further one after that and its git branch.
pub fn new_tips(
    branch: &str,
    refs: &Refs,
    hash: HashKind,
    is_old: &dyn Fn(&ObjectId) -> Result<bool>,
) -> Result<Vec<Tip>> {
    let heads = refs.keys().filter_map(|name| Some((name.as_slice(), name.strip_prefix(b"refs/heads/")?)));
    let mut tips: Vec<Tip> = Vec::new();
    for (full_name, short_name) in [(HEAD, HEAD)].into_iter().chain(heads) {
        let Some(value) = resolve(refs, full_name) else { continue };
        let id = ObjectId::from_hex(hash, value).ok_or(ObjectError::Damaged("a ref"))?;
        if tips.iter().any(|tip| tip.id == id) || is_old(&id)? {
            continue;
        }
        if tips.len() == MAX_TIPS {
            return Err(ObjectError::Limit("256 git branches"));
        }
        let mut name = match tips.is_empty() {
            true => ref_name(branch),
            false => ref_name(&format!("{branch}@{}", String::from_utf8_lossy(short_name))),
        };
        if tips.iter().any(|tip| tip.name == name) {
            name = format!("{name}-{}", tips.len());
        }
        let source = refs.get(full_name).and_then(|value| target(value)).unwrap_or(full_name).to_vec();
        tips.push(Tip { name, source, id });
    }
    Ok(tips)
}

/// Turns any text into one component of a ref's name.
fn ref_name(text: &str) -> String {
    let text = text.get(..text.floor_char_boundary(MAX_NAME_BYTES)).unwrap_or_default().replace('/', "-");
    gix_validate::reference::name_partial_or_sanitize(text.as_str().into()).to_string()
}

/// Returns the hash function of a repository that is to get commits. Fails if its refs cannot be written.
pub fn check_target(git_dir: &dyn Files) -> std::result::Result<HashKind, Problem> {
    if super::refs::read_head(git_dir) == Err(nexus_kernel::Error::NotSupported) {
        return Err(Problem::Refused(error!(
            Unsupported,
            "its refs are damaged, or in a format that is not supported"
        )));
    }
    Ok(HashKind::of(git_dir)?)
}

/// Returns the error for a repository that only the branch has.
pub fn no_target() -> CodedError {
    error!(InvalidState, "the parent has no repository there").hint("`merge --all` takes it whole")
}

/// Fails if git could not create or update a ref now.
pub fn check_writable_ref(git_dir: &dyn Files, existing: &Refs, name: &str) -> std::result::Result<(), Problem> {
    let is_in_the_way = |other: &&Vec<u8>| {
        *other != name.as_bytes()
            && (path::is_within(other, name.as_bytes()) || path::is_within(name.as_bytes(), other))
    };
    if let Some(other) = existing.keys().find(is_in_the_way) {
        let other = path::quoted(&path::reported(other));
        return Err(Problem::Refused(
            error!(Conflict, "the ref {other} is in the way of {name}").hint("delete it with `git update-ref -d`"),
        ));
    }
    let lock = if reftable::is_used_by(git_dir)? { "reftable/tables.list.lock" } else { &format!("{name}.lock") };
    if git_dir.exists(lock.as_bytes())? {
        return Err(Problem::Refused(
            error!(Busy, "{lock} exists").hint("try again when git has finished, or remove it"),
        ));
    }
    Ok(())
}
