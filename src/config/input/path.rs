//! Paths with `~`, relative paths, and the names of users and groups.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::{clean, count};
use crate::config::environment::Environment;

/// Files that mark a data directory: of a complete volume, an unfinished one, and one that has lost its `FORMAT`.
const VOLUME_MARKERS: [&str; 3] = ["FORMAT", "FORMAT.new", "rescue/FORMAT"];

/// The data directory that a setting names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataPath {
    /// The directory, as an absolute path.
    pub path: PathBuf,
    /// What the user should be told, if the directory is not the one that the setting normally means.
    pub warning: Option<String>,
}

/// Expands `~` and `~user`, which no shell does in `--flag=~/x`, a mount option or a file. Pasted whitespace
/// and quotes are dropped if the path exists without them. A path that exists as written stays as it is.
pub fn path(typed: &Path) -> Result<PathBuf, String> {
    let cleaned = cleaned(typed);
    // Most paths return here, without a lookup that could block on a mount whose daemon hangs.
    if cleaned == typed && !matches!(typed.as_os_str().as_bytes(), [b'~' | b'$', ..]) || exists(typed) {
        return Ok(typed.to_owned());
    }
    let environment = Environment::of_process();
    match expand_home(cleaned, &environment) {
        Ok(expanded) if exists(&expanded) => Ok(expanded),
        _ => expand_home(typed, &environment),
    }
}

/// The absolute path of a file to read. A relative one starts at `base` if there is one, unless the file
/// exists only relative to the current directory.
pub fn path_from(typed: &Path, base: Option<&Path>) -> Result<PathBuf, String> {
    let path = path(typed)?;
    match base.map(|base| base.join(&path)) {
        Some(beside) if exists(&beside) || !exists(&path) => absolute(&beside),
        _ => absolute(&path),
    }
}

/// Resolves the path of a data directory. A relative one starts at `base`, the directory of the configuration
/// file that names it, or else at the current directory.
///
/// 0.1.0 (de83ad5) took the text literally and always started at the current directory. A volume that it
/// created there is still opened, with a warning, so that an empty one never takes its place.
pub(crate) fn data_path(typed: &Path, base: Option<&Path>, environment: &Environment) -> Result<DataPath, String> {
    let cleaned = if typed.is_absolute() && cleaned(typed) != typed && typed.is_dir() { typed } else { cleaned(typed) };
    if cleaned.as_os_str().is_empty() {
        return Err("the path of the data directory is empty".to_owned());
    }
    let meant = expand_home(cleaned, environment);
    let meant = meant.and_then(|path| absolute(&base.unwrap_or(Path::new("")).join(path)));
    let literal = absolute(typed).ok();
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    if let (Ok(meant), Some(literal)) = (&meant, &literal)
        && (meant == literal || real(meant) == real(literal))
    {
        return Ok(DataPath { path: meant.clone(), warning: None });
    }
    if let Some(literal) = literal.filter(|literal| holds_volume(literal)) {
        let instead = meant.map(|meant| format!(", not {}", meant.display())).unwrap_or_default();
        let warning = format!(
            "using the existing volume in {}{instead}; write its absolute path, or {typed:?} means another volume in \
             every other directory",
            literal.display()
        );
        return Ok(DataPath { path: literal, warning: Some(warning) });
    }
    let meant = meant?;
    // Services start in the root directory, and login shells in the home directory.
    let usual = [Some(Path::new("/")), environment.home.as_deref()];
    match usual.into_iter().flatten().map(|start| start.join(typed)).find(|earlier| holds_volume(earlier)) {
        Some(earlier) if !holds_volume(&meant) => Err(format!(
            "{typed:?} means {}, which holds no volume, but there is one in {}: write the absolute path of the one you \
             want",
            meant.display(),
            earlier.display()
        )),
        _ => Ok(DataPath { path: meant, warning: None }),
    }
}

/// Parses a user id, or looks a user name up in /etc/passwd.
pub fn user_id(text: &str) -> Result<u32, String> {
    id(text, "/etc/passwd")
}

/// Parses a group id, or looks a group name up in /etc/group.
pub fn group_id(text: &str) -> Result<u32, String> {
    id(text, "/etc/group")
}

fn id(text: &str, database: &str) -> Result<u32, String> {
    let number = count(text).ok().or_else(|| field(database, clean(text).as_bytes(), 2)?.parse().ok());
    let id = number.and_then(|number| u32::try_from(number).ok()).filter(|id| *id != u32::MAX);
    id.ok_or_else(|| format!("must be a number from 0 to 4294967294, or a name in {database}"))
}

/// A field of the line for `name` in a file in the format of /etc/passwd.
fn field(database: &str, name: &[u8], index: usize) -> Option<String> {
    let text = String::from_utf8_lossy(&std::fs::read(database).ok()?).into_owned();
    let line = text.lines().find(|line| line.split(':').next().map(str::as_bytes) == Some(name))?;
    line.split(':').nth(index).map(str::to_owned)
}

/// Replaces a leading `~`, `~user`, `$HOME` or `${HOME}` with the home directory.
pub(super) fn expand_home(path: &Path, environment: &Environment) -> Result<PathBuf, String> {
    let mut components = path.components();
    let home = match components.next().map_or(&[][..], |first| first.as_os_str().as_bytes()) {
        b"~" | b"$HOME" | b"${HOME}" => environment.home.clone().ok_or("HOME is not set".to_owned()),
        [b'~', user @ ..] => field("/etc/passwd", user, 5)
            .map(PathBuf::from)
            .ok_or_else(|| format!("there is no user {:?}", OsStr::from_bytes(user))),
        _ => return Ok(path.to_owned()),
    };
    let home = home.map_err(|why| format!("cannot expand {path:?}: {why}; write the absolute path"))?;
    Ok(components.fold(home, |path, component| path.join(component)))
}

fn cleaned(path: &Path) -> &Path {
    path.to_str().map_or(path, |text| Path::new(clean(text)))
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Whether a volume is there, even a damaged one.
fn holds_volume(path: &Path) -> bool {
    VOLUME_MARKERS.iter().any(|marker| path.join(marker).is_file())
}

fn absolute(path: &Path) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(|error| format!("cannot reach {}: {error}", path.display()))
}
