//! Finds the paths that a git configuration file names (see git-config(1)), without running git.

use std::ffi::OsStr;
use std::iter::Peekable;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Git's limit for nested includes.
pub const MAX_INCLUDE_DEPTH: usize = 10;
/// Each setting has a copy of its section's name, which is cut to this length. All names that matter are shorter.
const MAX_SECTION_BYTES: usize = 32;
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

/// One line of a file. The section, without its subsection, and the key are in lower case.
struct Setting {
    section: String,
    key: String,
    value: Vec<u8>,
}

/// Returns the paths in a configuration file. `~` stands for this process's home directory.
pub fn named_paths(text: &[u8]) -> Vec<Named> {
    let mut found = Vec::new();
    for Setting { section, key, value } in parse(text).into_iter().filter(|setting| !setting.value.is_empty()) {
        let mut add = |role, path: &[u8]| found.push(Named { role, path: expand_home(path) });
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

/// Skips what it does not understand, since git would refuse the whole file.
fn parse(text: &[u8]) -> Vec<Setting> {
    let mut input = text.iter().copied().peekable();
    let mut section = String::new();
    let mut found = Vec::new();
    while let Some(&byte) = input.peek() {
        match byte {
            b'#' | b';' => while input.next_if(|byte| *byte != b'\n').is_some() {},
            b'[' => {
                input.next();
                section = name(&mut input);
                section.truncate(MAX_SECTION_BYTES);
                skip_subsection(&mut input);
            }
            _ if byte.is_ascii_alphabetic() => {
                let key = name(&mut input);
                while input.next_if(|byte| matches!(byte, b' ' | b'\t')).is_some() {}
                if input.next_if_eq(&b'=').is_some() {
                    found.push(Setting { section: section.clone(), key, value: value(&mut input) });
                }
            }
            _ => drop(input.next()),
        }
    }
    found
}

/// Reads the name of a section or key, in lower case.
pub fn name(input: &mut Peekable<impl Iterator<Item = u8>>) -> String {
    let bytes = std::iter::from_fn(|| input.next_if(|byte| byte.is_ascii_alphanumeric() || *byte == b'-'));
    bytes.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

fn skip_subsection(input: &mut impl Iterator<Item = u8>) {
    let mut is_quoted = false;
    while let Some(byte) = input.next() {
        match byte {
            b'\\' => drop(input.next()),
            b'"' => is_quoted = !is_quoted,
            b']' if !is_quoted => break,
            b'\n' => break,
            _ => {}
        }
    }
}

/// Reads a value, up to its comment or the end of its line.
pub fn value(input: &mut Peekable<impl Iterator<Item = u8>>) -> Vec<u8> {
    let mut value = Vec::new();
    // The length without trailing white space.
    let mut len = 0;
    let mut is_quoted = false;
    while let Some(byte) = input.next_if(|byte| *byte != b'\n' && (is_quoted || !matches!(byte, b'#' | b';'))) {
        match byte {
            b'"' => is_quoted = !is_quoted,
            b'\\' => {
                input.next_if_eq(&b'\r');
                match input.next() {
                    Some(b'\n') | None => continue,
                    Some(b'n') => value.push(b'\n'),
                    Some(b't') => value.push(b'\t'),
                    Some(other) => value.push(other),
                }
            }
            _ if byte.is_ascii_whitespace() && !is_quoted => {
                value.extend((len > 0).then_some(byte));
                continue;
            }
            _ => value.push(byte),
        }
        len = value.len();
    }
    value.truncate(len);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_found_in_every_spelling() {
        let text = "\u{feff}# hooksPath = no\r\n[Core] HooksPath = \"my #hooks\" ; comment\r\n\tbare\r\n\
                    [includeIf \"gitdir:[a]/\"]\n path = ../one \\\n two \n[user]\npath = no\n\
                    [filter \"a\"]\nclean = sh tools/clean\n[alias]\nl = log a/b\nx = !./x.sh\n\
                    [core]\nhooksPath = .husky/_\nhooksPath =\nfsmonitor = true";
        let expected = [
            (Role::Hooks, "my #hooks"),
            (Role::Include, "../one  two"),
            (Role::Argument, "tools/clean"),
            (Role::Program, "./x.sh"),
            (Role::Hooks, ".husky"),
        ];
        assert_eq!(named_paths(text.as_bytes()), expected.map(|(role, path)| Named { role, path: path.into() }));
    }
}
