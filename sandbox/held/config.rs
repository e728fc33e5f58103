//! [`Config`]: reads and edits a git configuration file key by key (see git-config(1)).
//!
//! A key that is set is written anew, and no text of a run is copied. So even where git would read a run's file otherwise
//! than this parser does, it finds only what was checked here.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use nexus_git_syntax::{Item, ItemKind, config_items};
use nexus_history::rules::path::{file_name, names};
use serde::{Deserialize, Serialize};

/// Each key has a copy of its section's names.
const MAX_HEADER_BYTES: usize = 1024;
const MAX_SETTINGS: usize = 20_000;

/// A key without `=` has none, which means true.
pub(crate) type Value = Option<String>;

/// The values that two configurations have for a key.
pub(crate) struct KeyEdit {
    pub key: Key,
    pub base: Vec<Value>,
    pub new: Vec<Value>,
}

/// The section and the name are in lower case.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Key {
    pub section: String,
    pub subsection: Option<String>,
    pub name: String,
}

#[derive(Default)]
pub(crate) struct Config {
    text: String,
    sections: Vec<Section>,
}

struct Section {
    name: String,
    subsection: Option<String>,
    header: Range<usize>,
    settings: Vec<Setting>,
}

struct Setting {
    name: String,
    value: Value,
    range: Range<usize>,
}

pub(crate) fn is_config_path(path: &[u8]) -> bool {
    matches!(file_name(path), b"config" | b"config.worktree")
        && names(path).any(|name| name.ends_with(b".git") || name == b".bare")
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subsection {
            Some(subsection) => write!(f, "{}.{subsection}.{}", self.section, self.name),
            None => write!(f, "{}.{}", self.section, self.name),
        }
    }
}

impl Key {
    /// A section that sets just this key.
    pub(crate) fn section_with(&self, values: &[Value]) -> String {
        match &self.subsection {
            _ if values.is_empty() => String::new(),
            Some(subsection) => format!("[{} \"{}\"]\n{}", self.section, escape(subsection), self.lines(values)),
            None => format!("[{}]\n{}", self.section, self.lines(values)),
        }
    }

    fn lines(&self, values: &[Value]) -> String {
        let mut lines = String::new();
        for value in values {
            lines += &format!("\t{}", self.name);
            if let Some(value) = value {
                let quote = if value.contains(['#', ';', '\r']) || value.trim() != value { "\"" } else { "" };
                lines += &format!(" = {quote}{}{quote}", escape(value).replace('\n', "\\n").replace('\t', "\\t"));
            }
            lines.push('\n');
        }
        lines
    }
}

fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"")
}

impl Section {
    fn is_of(&self, key: &Key) -> bool {
        self.name == key.section && self.subsection == key.subsection
    }

    fn key(&self, setting: &Setting) -> Key {
        Key { section: self.name.clone(), subsection: self.subsection.clone(), name: setting.name.clone() }
    }
}

impl Config {
    /// Returns `None` for what is not clearly such a file.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Config> {
        let mut text = String::from_utf8(bytes.to_vec()).ok().filter(|text| !text.contains('\0'))?;
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        let mut sections: Vec<Section> = Vec::new();
        let mut count = 0;
        for Item { kind, range, is_well_formed } in config_items(text.as_bytes()) {
            if !is_well_formed {
                return None;
            }
            match kind {
                ItemKind::Header { name, subsection } if range.len() <= MAX_HEADER_BYTES => {
                    sections.push(Section { name, subsection, header: range, settings: Vec::new() });
                }
                ItemKind::Setting { name, value } if count < MAX_SETTINGS => {
                    count += 1;
                    let value = value.map(String::from_utf8).transpose().ok()?;
                    sections.last_mut()?.settings.push(Setting { name, value, range });
                }
                _ => return None,
            }
        }
        Some(Config { text, sections })
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn values(&self, key: &Key) -> Vec<Value> {
        let settings = self.sections.iter().filter(|section| section.is_of(key)).flat_map(|section| &section.settings);
        settings.filter(|setting| setting.name == key.name).map(|setting| setting.value.clone()).collect()
    }

    fn by_key(&self) -> BTreeMap<Key, Vec<Value>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for section in &self.sections {
            for setting in &section.settings {
                all.entry(section.key(setting)).or_default().push(setting.value.clone());
            }
        }
        all
    }

    /// The edits that lead from this file to another, in the order of that one.
    pub(crate) fn edits_to(&self, other: &Config) -> Vec<KeyEdit> {
        let mut before = self.by_key();
        let mut after = other.by_key();
        let mut edits = Vec::new();
        for section in other.sections.iter().chain(&self.sections) {
            for key in section.settings.iter().map(|setting| section.key(setting)) {
                let base = before.remove(&key).unwrap_or_default();
                let new = after.remove(&key).unwrap_or_default();
                if base != new {
                    edits.push(KeyEdit { key, base, new });
                }
            }
        }
        edits
    }

    /// Returns the file with these values for a key, and all else as it is.
    pub(crate) fn with(&self, key: &Key, values: &[Value]) -> Option<Config> {
        let mut text = self.text.clone();
        let mut lines = key.lines(values);
        // From the end, so that the ranges still to come stay valid.
        for section in self.sections.iter().rev().filter(|section| section.is_of(key)) {
            let own: Vec<_> = section.settings.iter().filter(|setting| setting.name == key.name).collect();
            let is_emptied = lines.is_empty() && !own.is_empty() && own.len() == section.settings.len();
            if let Some(last) = own.last().copied().or(section.settings.last()) {
                let line_end = last.range.end + text.get(last.range.end..)?.find('\n')? + 1;
                text.insert_str(line_end, &std::mem::take(&mut lines));
            }
            for setting in own.iter().rev() {
                remove(&mut text, &setting.range)?;
            }
            if is_emptied {
                remove(&mut text, &section.header)?;
            }
        }
        if !lines.is_empty() {
            text += &key.section_with(values);
        }
        Config::parse(text.as_bytes())
    }
}

/// Removes a range, with its line if nothing else is on that.
fn remove(text: &mut String, range: &Range<usize>) -> Option<()> {
    let start = text.get(..range.start)?.rfind('\n').map_or(0, |newline| newline + 1);
    let end = range.end + text.get(range.end..)?.find('\n')? + 1;
    let is_alone = text.get(start..range.start)?.trim().is_empty() && text.get(range.end..end)?.trim().is_empty();
    text.replace_range(if is_alone { start..end } else { range.clone() }, "");
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(subsection: Option<&str>) -> Key {
        Key { section: "a".into(), subsection: subsection.map(str::to_owned), name: "x".into() }
    }

    #[test]
    fn an_edit_keeps_the_rest_of_the_file() {
        for (before, value, after) in [
            ("# mine\n[b]\n y=1", Some("2"), "# mine\n[b]\n y=1\n[a]\n\tx = 2\n"),
            ("[A]\n X = 1\n y ; why\n", Some("2"), "[A]\n\tx = 2\n y ; why\n"),
            ("[a] y = 1 # why\n[b]\n", Some("2"), "[a] y = 1 # why\n\tx = 2\n[b]\n"),
            ("[a]\r\n x = 1 \\\r\n 2\r\n[b]\r\n[a] x\r\n", None, "[b]\r\n"),
            ("[a][b]\n y\n", Some("2"), "[a][b]\n y\n[a]\n\tx = 2\n"),
        ] {
            let values = Vec::from_iter(value.map(|text| Some(text.to_owned())));
            assert_eq!(Config::parse(before.as_bytes()).unwrap().with(&key(None), &values).unwrap().text(), after);
        }
    }

    #[test]
    fn git_reads_only_the_key_that_was_set() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key = key(Some("\"] [core] \\"));
        for value in ["\n[core]\nfsmonitor = x", "\" # ", "a\\", " a\r", "\t;", ""] {
            let config = Config::default().with(&key, &[Some(value.to_owned())]).unwrap();
            assert_eq!(config.values(&key), [Some(value.to_owned())]);
            std::fs::write(&file, config.text()).unwrap();
            let listed = std::process::Command::new("git").args(["config", "-lzf"]).arg(file.path()).output().unwrap();
            assert_eq!(String::from_utf8(listed.stdout).unwrap(), format!("{key}\n{value}\0"));
        }
    }

    #[test]
    fn other_text_is_not_parsed() {
        for text in ["x = 1", "[a", "[]", "[a \"b]\n", "[a]\nx y", "[a]\nx = 1\\", "[a]\nx=\0", "[a \"\\\n\"]"] {
            assert!(Config::parse(text.as_bytes()).is_none(), "{text}");
        }
    }
}
