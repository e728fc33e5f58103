//! Finds the repositories in which a branch has made commits, and the refs that those get in the target.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use nexus_kernel::Ino;

use super::object::{HashKind, ObjectError, ObjectId, Result};
use super::store::ObjectStore;
use crate::changes::git::refs::{self, HEAD, Refs};
use crate::changes::tree::{Entry, Tree};
use crate::changes::unit::has_git_layout;
use crate::changes::view::View;

/// The most git branches with new commits in one repository.
const MAX_TIPS: usize = 256;
/// The longest chain of symbolic refs that git follows.
const MAX_SYMBOLIC_DEPTH: usize = 5;
const MAX_CONFIG_BYTES: u64 = 16 << 20;
/// Leaves room for git's `.lock` in a file name.
const MAX_NAME_BYTES: usize = 200;

/// The newest of a line of commits that the branch has made.
pub struct Tip {
    /// Its name in `refs/nexus`.
    pub name: String,
    pub id: ObjectId,
}

/// Returns the git directories, also those of submodules, at or above the directories among `changed`.
pub fn changed_repositories(tree: &Tree, changed: &BTreeSet<Ino>) -> Result<Vec<Entry>> {
    let mut found = BTreeMap::new();
    let mut seen = HashSet::new();
    for ino in changed {
        let Some(mut dir) = tree.dir(*ino)? else { continue };
        while seen.insert(dir.ino) {
            if has_git_layout(&tree.view, dir.ino)? {
                found.insert(dir.path.clone(), dir.clone());
            }
            dir = tree.parent(&dir)?;
        }
    }
    Ok(found.into_values().collect())
}

/// Returns the hash function that a repository's configuration names.
pub fn hash_of(view: &View, git_dir: Ino) -> Result<HashKind> {
    let config = view.read_small(git_dir, b"config", MAX_CONFIG_BYTES)?.unwrap_or_default();
    let config = String::from_utf8_lossy(&config).to_lowercase().replace([' ', '\t'], "");
    Ok(if config.lines().any(|line| line == "objectformat=sha256") { HashKind::Sha256 } else { HashKind::Sha1 })
}

/// Returns the commits of `HEAD` and of git's branches in `refs` that are not in `base`. The first is named after the
/// Nexus branch `branch`, and each further one after that and its git branch.
pub fn new_tips(branch: &str, refs: &Refs, hash: HashKind, base: Option<&ObjectStore<'_>>) -> Result<Vec<Tip>> {
    let heads = refs.keys().filter_map(|name| Some((name.as_slice(), name.strip_prefix(b"refs/heads/")?)));
    let mut tips: Vec<Tip> = Vec::new();
    for (full_name, short_name) in [(HEAD, HEAD)].into_iter().chain(heads) {
        let Some(value) = resolve(refs, full_name) else { continue };
        let id = ObjectId::from_hex(hash, value).ok_or(ObjectError::Damaged("a ref"))?;
        if tips.iter().any(|tip| tip.id == id) || base.map_or(Ok(false), |base| base.contains(&id))? {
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
        tips.push(Tip { name, id });
    }
    Ok(tips)
}

/// Returns the value that a ref leads to, or `None` if that does not exist, as before the first commit.
fn resolve<'a>(refs: &'a Refs, name: &[u8]) -> Option<&'a [u8]> {
    let mut value = refs.get(name)?;
    for _ in 0..MAX_SYMBOLIC_DEPTH {
        match refs::target(value) {
            Some(target) => value = refs.get(target)?,
            None => break,
        }
    }
    Some(value)
}

/// Turns any text into one component of a ref's name.
fn ref_name(text: &str) -> String {
    let text = text.get(..text.floor_char_boundary(MAX_NAME_BYTES)).unwrap_or_default().replace('/', "-");
    gix_validate::reference::name_partial_or_sanitize(text.as_str().into()).to_string()
}
