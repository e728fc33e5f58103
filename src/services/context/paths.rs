//! The paths and globs of a manifest. Only what the manifest itself says is read as a glob, never a variable's value.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use globset::{GlobBuilder, GlobMatcher};
use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use super::Variables;
use super::template::{self, Piece};
use crate::api::RawPath;
use crate::error::{Error, Result, invalid};
use crate::host::{MountMap, join, names};

const MAX_PATH_BYTES: usize = 4096;
const NO_BASE: &str =
    "the path is relative, but the manifest is not in the volume: set `base`, or give an absolute path";

/// A path whose variables have no values yet.
#[derive(Serialize, Deserialize)]
pub(crate) struct PathTemplate {
    text: String,
    /// The names before the first variable or wildcard, from the root of the volume that it was pinned on.
    start: Option<RawPath>,
    /// The further names before the first wildcard.
    middle: String,
    /// The rest.
    glob: String,
}

/// A path or glob on this node.
pub(crate) struct Pattern {
    /// How messages call it.
    text: String,
    /// The names before the first wildcard, from the volume's root.
    pub path: PathBuf,
    /// The rest, and the most names that a match of it has.
    pub glob: Option<(GlobMatcher, usize)>,
}

impl PathTemplate {
    /// Splits a path that the caller sees. A relative one starts at `base`.
    pub(super) fn new(text: &str, allows_glob: bool, base: Option<&Path>, mounts: &MountMap) -> Result<PathTemplate> {
        if text.is_empty() || text.len() > MAX_PATH_BYTES || text.contains('\0') {
            return Err(invalid!("a path has 1 to {MAX_PATH_BYTES} bytes, and no NUL"));
        }
        let is_wild = |piece: &Piece<'_>| matches!(piece, Piece::Literal(text) if *text != "{{" && text.contains(['*', '?', '[', '{', '\\']));
        let has_wildcard =
            |name: &str| allows_glob && template::parse(name).is_ok_and(|pieces| pieces.iter().any(is_wild));
        let names: Vec<_> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        let (plain, glob) = names.split_at(names.iter().take_while(|name| !has_wildcard(name)).count());
        let (fixed, middle) = plain.split_at(plain.iter().take_while(|name| !name.contains("{{")).count());
        let from = if text.starts_with('/') { Some(Path::new("/")) } else { base };
        let start = from.ok_or_else(|| invalid!("{NO_BASE}")).and_then(|from| {
            let mut path = from.to_owned();
            for name in fixed {
                if *name == ".." {
                    path.pop();
                } else {
                    path.push(name);
                }
            }
            mounts.to_volume(&path).map(RawPath)
        });
        let (middle, glob) = (middle.join("/"), glob.join("/"));
        let mut before = String::new();
        for piece in template::parse(&glob)? {
            match piece {
                Piece::Literal(text) => before.push_str(text),
                Piece::Variable(_) if before.rfind('[') > before.rfind(']') || before.ends_with('\\') => {
                    return Err(invalid!("a variable cannot be inside [...] or follow a backslash"));
                }
                Piece::Variable(_) => before.push('x'),
            }
        }
        compile(&before)?;
        // A variable at the start may bring an absolute path.
        let start = if text.starts_with("{{") && !middle.is_empty() { start.ok() } else { Some(start?) };
        Ok(PathTemplate { text: text.to_owned(), start, middle, glob })
    }

    /// Substitutes the variables. `pinned` translates the paths of the volume that the manifest was pinned on, and
    /// `seen` those that a command sees.
    pub(super) fn expand(&self, variables: &Variables, (pinned, seen): &(MountMap, MountMap)) -> Result<Pattern> {
        let value = |name: &str| match template::value(name, variables)? {
            value if value.is_empty() || value.len() > MAX_PATH_BYTES => {
                Err(invalid!("the variable {name} must have 1 to {MAX_PATH_BYTES} bytes, since it is part of a path"))
            }
            value => Ok(value.to_vec()),
        };
        let text = printable(&template::substitute_with(&self.text, &value)?).to_string();
        let middle = PathBuf::from(template::substitute_with(&self.middle, &value)?);
        if middle.components().any(|part| part == Component::ParentDir) {
            return Err(invalid!("{text}: \"..\" cannot follow a variable, or be part of its value"));
        }
        let path = match &self.start {
            _ if middle.is_absolute() && self.text.starts_with("{{") => seen.to_volume(&middle)?,
            Some(start) => join(&pinned.to_volume(&start.0)?, middle.as_os_str().as_bytes()).components().collect(),
            None => return Err(invalid!("{text}: {NO_BASE}")),
        };
        let escape =
            |byte: u8| byte.is_ascii_punctuation().then_some(b'\\').filter(|_| byte != b'/').into_iter().chain([byte]);
        let glob =
            template::substitute_with(&self.glob, &|name| Ok(value(name)?.into_iter().flat_map(escape).collect()))?;
        let glob = glob.to_str().ok_or_else(|| invalid!("{text}: a value after a wildcard must be UTF-8"))?;
        let depth = if glob.contains("**") { usize::MAX } else { glob.split('/').count() };
        let glob = (!glob.is_empty()).then(|| compile(glob)).transpose()?.map(|matcher| (matcher, depth));
        Ok(Pattern { text, path, glob })
    }
}

pub(super) fn compile(glob: &str) -> Result<GlobMatcher> {
    // Deeper nesting than the regular expressions allow would make `compile_matcher` panic.
    if glob.len() > MAX_PATH_BYTES || glob.matches('{').count() > 32 {
        return Err(invalid!("a glob has at most {MAX_PATH_BYTES} bytes and 32 braces"));
    }
    let built = GlobBuilder::new(glob).literal_separator(true).build();
    built.map(|glob| glob.compile_matcher()).map_err(|error| invalid!("invalid glob: {}", error.kind()))
}

impl Pattern {
    /// Whether a path from the volume's root, or a directory above it, matches.
    pub(super) fn matches(&self, path: &Path) -> bool {
        path.strip_prefix(&self.path).is_ok_and(|rest| {
            let mut above = rest.ancestors().filter(|path| !path.as_os_str().is_empty());
            self.glob.as_ref().is_none_or(|(glob, _)| above.any(|path| glob.is_match(path)))
        })
    }

    /// Whether anything below a directory can match, if that is the pattern's own directory or below it.
    pub(super) fn reaches(&self, dir: &Path) -> bool {
        let is_shallow = |rest| self.glob.as_ref().is_some_and(|(_, depth)| names(rest).count() < *depth);
        dir.strip_prefix(&self.path).is_ok_and(is_shallow) || self.matches(dir)
    }

    /// An error about it. It names no path of this node.
    pub(super) fn error(&self, problem: impl std::fmt::Display) -> Error {
        invalid!("{}: {problem}", self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str, value: &str) -> Result<Pattern> {
        let mounts = MountMap::new([("/mnt".into(), PathBuf::new())]);
        let template = PathTemplate::new(text, true, Some(Path::new("/mnt/[app]")), &mounts)?;
        template.expand(&Variables::from([("x".into(), RawPath(value.into()))]), &(MountMap::identity(), mounts))
    }

    #[test]
    fn relative_paths_start_at_the_base() {
        for (text, value, path) in [
            ("./a//b/", "-", "/[app]/a/b"),
            ("../a/*.md", "-", "/a"),
            ("{{x}}", "/mnt/in/*.pdf", "/in/*.pdf"),
            ("{{x}}.md", "./a/b", "/[app]/a/b.md"),
            ("/mnt/a/{{x}}", "/mnt/b", "/a/mnt/b"),
        ] {
            assert_eq!(expand(text, value).unwrap().path.to_str(), Some(path), "{text}");
        }
    }

    #[test]
    fn a_value_is_never_a_glob() {
        let pattern = expand("/mnt/*/{a,b{{x}}}", "*,[c]}\\").unwrap();
        assert!(pattern.matches(Path::new("/d/b*,[c]}\\")));
        assert!(!pattern.matches(Path::new("/d/bb")) && !pattern.matches(Path::new("/d/c")));
    }

    #[test]
    fn a_value_cannot_widen_a_path() {
        for (text, value) in [("a/{{x}}", "../b"), ("a/{{x}}", ""), ("{{x}}", "/etc"), ("[{{x}}]", "a"), ("../..", "-")]
        {
            assert!(expand(text, value).is_err(), "{text} with {value}");
        }
    }

    #[test]
    fn only_directories_that_can_have_matches_are_entered() {
        let (flat, deep) = (expand("/mnt/*.md", "-").unwrap(), expand("/mnt/**/*.md", "-").unwrap());
        assert!(flat.reaches(Path::new("/")) && flat.reaches(Path::new("/a.md/b")) && !flat.reaches(Path::new("/a")));
        assert!(deep.reaches(Path::new("/a/b/c")));
    }
}
