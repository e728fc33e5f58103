//! [`PathPattern`]: a glob that means the same files on every member of its zone.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobMatcher, GlobSet};
use serde::{Deserialize, Serialize};

use crate::error::{Result, invalid};
use crate::host::{MountMap, join};
use crate::tree::Tree;

const MAX_BYTES: usize = 4096;
const MAX_BRACES: usize = 32;

/// Matches the paths that its glob matches, and everything below them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PathPattern {
    /// The innermost zone that holds all matches.
    pub zone: [u8; 16],
    /// The part before the first wildcard, from the zone's root.
    base: String,
    /// The rest. It may be empty.
    glob: String,
}

/// A [`PathPattern`] on this node.
#[derive(Clone)]
pub(crate) struct PathMatcher {
    /// The part before the first wildcard, from the volume's root. It need not exist.
    pub base: PathBuf,
    glob: Option<GlobMatcher>,
}

/// Many [`PathMatcher`]s, by base. A base without a set matches everything below it.
pub(crate) struct PathSet(HashMap<OsString, Option<GlobSet>>);

impl PathSet {
    pub(crate) fn new<'a>(matchers: impl Iterator<Item = &'a PathMatcher>) -> PathSet {
        let mut bases = HashMap::<_, Vec<_>>::new();
        for matcher in matchers {
            let base = if matcher.base.parent().is_some() { matcher.base.as_os_str() } else { OsStr::new("") };
            bases.entry(base.to_owned()).or_default().push(matcher.glob.as_ref().map(GlobMatcher::glob));
        }
        let set =
            |globs: Vec<Option<&_>>| GlobSet::new(globs.into_iter().collect::<Option<Vec<&globset::Glob>>>()?).ok();
        PathSet(bases.into_iter().map(|(base, globs)| (base, set(globs))).collect())
    }

    /// False only if none of them matches a path from the volume's root.
    pub(crate) fn may_match(&self, path: &Path) -> bool {
        let path = path.as_os_str().as_bytes();
        let ends = || (0..=path.len()).filter(|at| path.get(*at).is_none_or(|byte| *byte == b'/'));
        let part = |start, end| OsStr::from_bytes(path.get(start..end).unwrap_or_default());
        ends().any(|base| match self.0.get(part(0, base)) {
            Some(Some(globs)) => ends().any(|end| end > base && globs.is_match(part(base + 1, end))),
            found => found.is_some(),
        })
    }
}

impl PathPattern {
    /// Parses an absolute pattern below one of the caller's mount points.
    pub(crate) fn new(text: &str, tree: &Tree, mounts: &MountMap) -> Result<PathPattern> {
        if text.len() > MAX_BYTES || text.contains('\0') {
            return Err(invalid!("a pattern has at most {MAX_BYTES} bytes, and no NUL"));
        }
        let path = mounts.to_volume(Path::new(text))?;
        let sites = tree.zone_sites()?.into_values();
        let around = sites.filter_map(|site| Some((site.id, path.strip_prefix(&site.path).ok()?.to_str()?)));
        let (zone, rest) =
            around.min_by_key(|(_, rest)| rest.len()).ok_or_else(|| invalid!("invalid pattern {text:?}"))?;
        let names: Vec<_> = rest.split('/').collect();
        let literal = names.iter().take_while(|name| !name.contains(['*', '?', '[', '{', '\\'])).count();
        let (base, glob) = names.split_at(literal);
        let pattern = PathPattern { zone, base: base.join("/"), glob: glob.join("/") };
        pattern.compile().map(|_| pattern)
    }

    /// Returns `None` if this node does not show the pattern's zone.
    pub(crate) fn matcher(&self, tree: &Tree) -> Result<Option<PathMatcher>> {
        let Some(site) = tree.zone_sites()?.into_values().find(|site| site.id == self.zone) else { return Ok(None) };
        Ok(Some(PathMatcher { base: join(&site.path, self.base.as_bytes()), glob: self.compile()? }))
    }

    /// The pattern as the caller would write it.
    pub(crate) fn show(&self, tree: &Tree, mounts: &MountMap) -> Result<String> {
        let elsewhere = || format!("{}/{}", crate::util::hex(self.zone), self.base).into();
        let base = self.matcher(tree)?.map_or_else(elsewhere, |matcher| mounts.show(&matcher.base).0);
        Ok(join(&base, self.glob.as_bytes()).display().to_string())
    }

    fn compile(&self) -> Result<Option<GlobMatcher>> {
        // Deeper nesting than the regular expressions allow would make `compile_matcher` panic.
        if self.glob.matches('{').count() > MAX_BRACES {
            return Err(invalid!("a pattern has at most {MAX_BRACES} braces"));
        }
        let glob = (!self.glob.is_empty()).then(|| GlobBuilder::new(&self.glob).literal_separator(true).build());
        let glob = glob.transpose().map_err(|error| invalid!("invalid pattern {:?}: {}", self.glob, error.kind()))?;
        Ok(glob.map(|glob| glob.compile_matcher()))
    }
}

impl PathMatcher {
    /// Whether a path from the volume's root, or a directory above it, matches.
    pub(crate) fn matches(&self, path: &Path) -> bool {
        path.strip_prefix(&self.base).is_ok_and(|rest| {
            let mut above = rest.ancestors().filter(|path| !path.as_os_str().is_empty());
            self.glob.as_ref().is_none_or(|glob| above.any(|path| glob.is_match(path)))
        })
    }

    /// Whether a directory may have matches below it.
    pub(crate) fn may_match_below(&self, dir: &Path) -> bool {
        self.base.starts_with(dir) || dir.starts_with(&self.base)
    }
}
