//! Finds the paths that a git configuration file names (see git-config(1)), without running git.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_git_syntax::{ItemKind, config_items};

/// Git's limit for nested includes.
pub(super) const MAX_INCLUDE_DEPTH: usize = 10;
/// The keys, in any section, whose value is a command line.
pub const COMMAND_KEYS: [&str; 15] = [
    "askpass",
    "clean",
    "cmd",
    "command",
    "driver",
    "editor",
    "external",
    "fsmonitor",
    "helper",
    "pager",
    "process",
    "program",
    "smudge",
    "sshcommand",
    "textconv",
];

/// Says before a path in git's configuration that the setting applies only if the file exists.
const OPTIONAL_PREFIX: &str = ":(optional)";

/// What a path is to git.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// More configuration, whatever its condition. It is relative to the file that names it.
    Include,
    /// `core.hooksPath`. This and the next two are relative to the working tree.
    Hooks,
    /// The program of a command line.
    Program,
    /// Another word of a command line. It may be a script.
    Argument,
}

#[derive(PartialEq, Debug)]
pub struct Named {
    pub role: Role,
    pub path: PathBuf,
}

/// Returns the paths in a configuration file. `~` stands for this process's home directory.
pub fn named_paths(text: &[u8]) -> Vec<Named> {
    let mut found = Vec::new();
    let mut section = String::new();
    // Malformed items count too, so that no difference from git's own parser hides a path.
    for item in config_items(text) {
        let (key, value) = match item.kind {
            ItemKind::Header { name, .. } => {
                section = name;
                continue;
            }
            ItemKind::Setting { name, value: Some(value) } if !value.is_empty() => (name, value),
            _ => continue,
        };
        // Git before 2.52 takes the prefix for a part of the path, and the owner may run either.
        let mut add = |role, path: &[u8]| {
            let spellings = std::iter::once(path).chain(path.strip_prefix(OPTIONAL_PREFIX.as_bytes()));
            found.extend(spellings.map(|path| Named { role, path: expand_home(path) }));
        };
        let is_alias = section == "alias";
        match (&*section, &*key) {
            ("include" | "includeif", "path") => add(Role::Include, &value),
            ("core", "hookspath") => {
                // The hooks that husky installs in `.husky/_` only run those in `.husky`.
                add(Role::Hooks, value.strip_suffix(b"/_").filter(|dir| dir.ends_with(b".husky")).unwrap_or(&value));
            }
            _ if is_alias && value.starts_with(b"!") || !is_alias && COMMAND_KEYS.contains(&&*key) => {
                let words = value.split(|byte| byte.is_ascii_whitespace() || b"!\"';&|".contains(byte));
                for (index, word) in words.filter(|word| !word.is_empty()).enumerate() {
                    match (index, word.contains(&b'/')) {
                        (0, true) => add(Role::Program, word),
                        (0, false) => {}
                        _ => add(Role::Argument, word),
                    }
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the files of this user's and this machine's git configuration, and the hooks and programs that they name. A
/// relative path applies in each working tree.
pub fn user_git_paths() -> Vec<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let config_home = variable("XDG_CONFIG_HOME").unwrap_or_else(|| expand_home(b"~/.config"));
    let mut files = vec![expand_home(b"~/.gitconfig"), config_home.join("git/config"), "/etc/gitconfig".into()];
    files.extend(["GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM"].into_iter().filter_map(variable));
    files.retain(|file| file.is_absolute());
    let mut found = Vec::new();
    for _ in 0..=MAX_INCLUDE_DEPTH {
        for file in std::mem::take(&mut files) {
            if found.contains(&file) {
                continue;
            }
            let text = if file.is_file() { std::fs::read(&file).unwrap_or_default() } else { Vec::new() };
            for Named { role, path } in named_paths(&text) {
                match role {
                    Role::Include => files.push(file.with_file_name(path)),
                    Role::Hooks | Role::Program => found.push(path),
                    Role::Argument => {}
                }
            }
            found.push(file);
        }
    }
    found
}

fn expand_home(path: &[u8]) -> PathBuf {
    let path = Path::new(OsStr::from_bytes(path));
    let home = std::env::var_os("HOME").map(PathBuf::from);
    path.strip_prefix("~").ok().zip(home).map_or_else(|| path.to_owned(), |(rest, home)| home.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_found_in_every_spelling() {
        let text = "\u{feff}# hooksPath = no\r\n[Core] HooksPath = \"my #hooks\" ; comment\r\n\tbare\r\n\
                    [includeIf \"gitdir:[a]/\"]\n path = ../one \\\n two \n[user]\npath = no\n\
                    [filter \"a\"]\nclean = sh tools/clean\n[alias]\nl = log a/b\nx = !./x.sh\n\
                    [core]\nhooksPath = .husky/_\nhooksPath =\nfsmonitor = true\nhooksPath = :(optional)own";
        let expected = [
            (Role::Hooks, "my #hooks"),
            (Role::Include, "../one  two"),
            (Role::Argument, "tools/clean"),
            (Role::Program, "./x.sh"),
            (Role::Hooks, ".husky"),
            (Role::Hooks, ":(optional)own"),
            (Role::Hooks, "own"),
        ];
        assert_eq!(named_paths(text.as_bytes()), expected.map(|(role, path)| Named { role, path: path.into() }));
    }
}
