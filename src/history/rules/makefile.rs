//! [`Makefile`]: the rules that a makefile spells out. It is untrusted input, so make is never run.

use std::collections::{HashMap, HashSet};

use super::Files;

/// In the order in which GNU make looks for them.
const NAMES: [&[u8]; 3] = [b"GNUmakefile", b"makefile", b"Makefile"];
/// The limit of the file, and of all that its variables add to it.
const MAX_BYTES: usize = 1 << 20;
const MAX_PATTERNS: usize = 100;

#[derive(Default)]
pub(crate) struct Makefile {
    targets: HashSet<String>,
    prerequisites: HashSet<String>,
    patterns: Vec<PatternRule>,
}

struct PatternRule {
    /// What the target has before and after its `%`.
    prefix: String,
    suffix: String,
    source: String,
}

impl Makefile {
    /// Reads that of a directory. If there is none that can be read, it has no rules.
    pub(super) fn read(dir: &dyn Files) -> Makefile {
        for name in NAMES {
            if let Ok(Some(text)) = dir.content(name, MAX_BYTES as u64) {
                return Makefile::parse(&String::from_utf8_lossy(&text).replace("\\\n", " "));
            }
        }
        Makefile::default()
    }

    fn parse(text: &str) -> Makefile {
        let mut makefile = Makefile::default();
        let mut variables = Variables::default();
        let uncommented = text.lines().filter_map(|line| line.split('#').next());
        let mut lines = uncommented.filter(|line| !line.trim().is_empty()).peekable();
        while let Some(line) = lines.next() {
            if line.starts_with('\t') {
                continue;
            }
            let has_recipe = line.contains(';') || lines.peek().is_some_and(|next| next.starts_with('\t'));
            let line = variables.expand(line.split(';').next().unwrap_or_default());
            if let Some((name, value)) = line.split_once('=') {
                variables.assign(name, value.trim());
            } else if let Some((targets, sources)) = line.rsplit_once(':') {
                makefile.prerequisites.extend(words(sources).map(str::to_owned));
                // Only a target with both is ever made again.
                if has_recipe && let Some(source) = words(sources).next() {
                    makefile.add_rule(targets, source);
                }
            }
        }
        makefile
    }

    fn add_rule(&mut self, targets: &str, source: &str) {
        for target in words(targets) {
            let Some((prefix, suffix)) = target.split_once('%') else {
                self.targets.insert(target.to_owned());
                continue;
            };
            if self.patterns.len() < MAX_PATTERNS && source.contains('%') {
                self.patterns.push(PatternRule { prefix: prefix.into(), suffix: suffix.into(), source: source.into() });
            }
        }
    }

    /// Whether a rule makes a path from the makefile's directory.
    pub(super) fn makes(&self, path: &str, dir: &dyn Files) -> bool {
        for PatternRule { prefix, suffix, source } in &self.patterns {
            if let Some(stem) = path.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix))
                && let Some(source) = super::path::parse(source.replacen('%', stem, 1).as_ref())
                && dir.exists(&source) == Ok(true)
            {
                return true;
            }
        }
        self.targets.contains(path)
    }

    /// Whether a rule names a path as a prerequisite.
    pub(super) fn reads(&self, path: &str) -> bool {
        self.prerequisites.contains(path)
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '\t', ':']).filter(|word| !word.is_empty()).map(|word| word.trim_start_matches("./"))
}

#[derive(Default)]
struct Variables {
    values: HashMap<String, String>,
    expanded_bytes: usize,
}

impl Variables {
    /// `left` is what a line has before its `=`.
    fn assign(&mut self, left: &str, value: &str) {
        let known = self.values.entry(left.trim_end_matches([':', '?', '+']).trim().to_owned()).or_default();
        if left.ends_with('+') {
            known.push(' ');
        } else {
            known.clear();
        }
        known.push_str(value);
    }

    /// Replaces the known variables. Functions and other variables become `?`, so that their arguments name no file.
    fn expand(&mut self, line: &str) -> String {
        let mut expanded = String::new();
        let mut name = String::new();
        let mut depth = 0;
        for c in line.chars() {
            match c {
                '(' | '{' => depth += 1,
                ')' | '}' if depth > 1 => depth -= 1,
                ')' | '}' if depth == 1 => {
                    depth = 0;
                    let value = self.values.get(&std::mem::take(&mut name)).map_or("?", String::as_str);
                    self.expanded_bytes += value.len();
                    expanded.push_str(if self.expanded_bytes > MAX_BYTES { "?" } else { value });
                }
                _ if depth > 0 => name.push(c),
                '$' => {}
                _ => expanded.push(c),
            }
        }
        expanded
    }
}
