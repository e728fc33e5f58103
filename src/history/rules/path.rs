//! Paths from the top directory: names joined by `/`, as bytes. The top directory's path is empty.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

pub fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() || name.is_empty() { [dir, name].concat() } else { [dir, b"/", name].concat() }
}

pub fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

/// Returns the directories above `path`, from its parent up to the top, each with the rest of the path.
pub fn ancestors(path: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let slashes = path.iter().enumerate().rev().filter(|(_, byte)| **byte == b'/');
    let inner = slashes.filter_map(|(at, _)| path.get(..at).zip(path.get(at + 1..)));
    inner.chain((!path.is_empty()).then_some((&[][..], path)))
}

/// Returns whether `path` is `dir` or lies below it.
pub fn is_within(path: &[u8], dir: &[u8]) -> bool {
    dir.is_empty() || path.strip_prefix(dir).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// Returns the rest of `path`, if it is `dir` or lies below it.
pub fn below<'a>(path: &'a [u8], dir: &[u8]) -> Option<&'a [u8]> {
    if !is_within(path, dir) {
        return None;
    }
    let rest = path.strip_prefix(dir)?;
    Some(rest.strip_prefix(b"/").unwrap_or(rest))
}

/// Returns the last name of a path.
pub fn file_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns the directories from the top down to `path`, followed by `path` itself.
pub fn lineage(path: &[u8]) -> Vec<&[u8]> {
    let mut all = vec![path];
    all.extend(ancestors(path).map(|(dir, _)| dir));
    all.reverse();
    all
}

/// Returns the entries of a map whose paths lie below `dir`, parents first.
pub fn entries_below<'a, T>(
    map: &'a BTreeMap<Vec<u8>, T>,
    dir: &[u8],
) -> impl Iterator<Item = (&'a Vec<u8>, &'a T)> + use<'a, T> {
    let prefix = if dir.is_empty() { Vec::new() } else { [dir, b"/"].concat() };
    let from_prefix = map.range(prefix.clone()..).filter(|(path, _)| !path.is_empty());
    from_prefix.take_while(move |(path, _)| path.starts_with(&prefix))
}

/// Returns the entries of a map at and below `top`, parents first.
pub fn entries_within<'a, T>(
    map: &'a BTreeMap<Vec<u8>, T>,
    top: &[u8],
) -> impl Iterator<Item = (&'a Vec<u8>, &'a T)> + use<'a, T> {
    map.get_key_value(top).into_iter().chain(entries_below(map, top))
}

/// Normalises a user's path. Returns `None` if it is absolute or contains `..`.
pub fn parse(path: &Path) -> Option<Vec<u8>> {
    path.components().try_fold(Vec::new(), |parsed, component| match component {
        Component::Normal(name) => Some(join(&parsed, name.as_bytes())),
        Component::CurDir => Some(parsed),
        Component::ParentDir | Component::RootDir | Component::Prefix(_) => None,
    })
}

/// Returns the form in which reports show a path.
pub fn reported(path: &[u8]) -> PathBuf {
    OsStr::from_bytes(if path.is_empty() { b"." } else { path }).into()
}

/// Returns a path in quotes, with control characters escaped, for error messages.
pub fn quoted(path: &Path) -> String {
    format!("\"{}\"", path.to_string_lossy().escape_debug())
}
