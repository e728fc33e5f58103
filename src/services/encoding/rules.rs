//! `--protect-git`, network rules and resource limits as entries among patterns, and as words before a program.
//!
//! The entries are `{protect-git`, and `{containment ` or `{holding ` followed by JSON. None is a valid pattern or a program, so
//! a node that does not know one can list a scope that has it, but refuses to grant or run anything under it.

use serde::{Deserialize, Serialize};

use crate::agents::{Anchor, Limits, Rule};
use crate::api::{Containment, Holding, Launch, RawPath, RuleRole, Scope};
use crate::error::{Error, Result, invalid};

const PROTECT_GIT: &str = "{protect-git";
const CONTAINMENT_PREFIX: &str = "{containment ";
const HOLDING_PREFIX: &str = "{holding ";
const MAX_CONTAINMENT_BYTES: usize = 64 << 10;

/// What a text in a list of patterns stands for.
enum Entry {
    Pattern,
    ProtectGit,
    Containment(Containment),
    Holding(Holding),
    Unknown(UnknownRule),
}

/// Network rules or limits that this build cannot read, such as those of a later release. They are written back
/// unchanged, and nothing is granted under them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnknownRule {
    entry: String,
    pub(crate) error: Error,
}

impl Entry {
    fn decode(text: &str, hides: bool) -> Entry {
        if text == PROTECT_GIT && !hides {
            return Entry::ProtectGit;
        }
        if let Some(json) = text.strip_prefix(HOLDING_PREFIX) {
            let unknown = |error| UnknownRule {
                entry: text.to_owned(),
                error: invalid!("unknown rules for held changes: {error}"),
            };
            return serde_json::from_slice(json.as_bytes())
                .map_err(unknown)
                .map_or_else(Entry::Unknown, Entry::Holding);
        }
        let Some(json) = text.strip_prefix(CONTAINMENT_PREFIX) else { return Entry::Pattern };
        match decode_containment(json) {
            Ok(containment) => Entry::Containment(containment),
            Err(error) => Entry::Unknown(UnknownRule { entry: text.to_owned(), error }),
        }
    }
}

/// Whether a [`Launch`] would take the name of a program for rules.
pub(crate) fn is_containment(program: &RawPath) -> bool {
    program.0.to_str().is_some_and(|text| text.starts_with(CONTAINMENT_PREFIX))
}

fn decode_containment(json: &str) -> Result<Containment> {
    if json.len() > MAX_CONTAINMENT_BYTES {
        return Err(invalid!("the network rules are longer than 64 KiB"));
    }
    serde_json::from_slice(json.as_bytes())
        .map_err(|error| invalid!("unknown network rules or resource limits: {error}"))
}

fn encode_containment(containment: &Containment) -> String {
    format!("{CONTAINMENT_PREFIX}{}", serde_json::to_string(containment).unwrap_or_default())
}

/// Returns the entries that follow the read-only patterns.
fn encode_entries(protects_git: bool, containment: &[Containment], unknown: &[UnknownRule]) -> Vec<String> {
    let mut entries = Vec::new();
    if protects_git {
        entries.push(PROTECT_GIT.to_owned());
    }
    for one in containment {
        if *one != Containment::default() {
            entries.push(encode_containment(one));
        }
    }
    entries.extend(unknown.iter().map(|rule| rule.entry.clone()));
    entries
}

/// A [`Scope`] as requests and records have it, with its other rules as entries of `read_only`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StoredScope {
    read: Vec<RawPath>,
    write: Vec<RawPath>,
    hide: Vec<String>,
    read_only: Vec<String>,
}

impl From<Scope> for StoredScope {
    fn from(scope: Scope) -> StoredScope {
        let Scope { read, write, hide, mut read_only, protects_git, containment, holding, unknown } = scope;
        read_only.extend(encode_entries(protects_git, &containment, &unknown));
        if *holding != Holding::default() {
            read_only.push(format!("{HOLDING_PREFIX}{}", serde_json::to_string(&holding).unwrap_or_default()));
        }
        StoredScope { read, write, hide, read_only }
    }
}

impl From<StoredScope> for Scope {
    fn from(stored: StoredScope) -> Scope {
        let mut scope = Scope { read: stored.read, write: stored.write, ..Scope::default() };
        for (list, hides) in [(stored.hide, true), (stored.read_only, false)] {
            for text in list {
                match Entry::decode(&text, hides) {
                    Entry::Pattern if hides => scope.hide.push(text),
                    Entry::Pattern => scope.read_only.push(text),
                    Entry::ProtectGit => scope.protects_git = true,
                    Entry::Containment(containment) => scope.containment.push(containment),
                    Entry::Holding(holding) => *scope.holding = holding,
                    Entry::Unknown(rule) => scope.unknown.push(rule),
                }
            }
        }
        scope
    }
}

impl Launch {
    /// Adds network rules and resource limits.
    pub(crate) fn contain(&mut self, all: &[Containment]) {
        self.argv.splice(..0, all.iter().map(|one| RawPath(encode_containment(one).into())));
    }

    /// Takes them out of `argv` again.
    pub fn take_containment(&mut self) -> Result<Vec<Containment>> {
        let mut all = Vec::new();
        for word in &self.argv {
            let Some(json) = word.0.to_str().and_then(|text| text.strip_prefix(CONTAINMENT_PREFIX)) else { break };
            all.push(decode_containment(json)?);
        }
        self.argv.drain(..all.len());
        Ok(all)
    }
}

/// [`Limits`] as records have them, with each entry as the pattern of a rule.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredLimits {
    given: Scope,
    anchors: Vec<Anchor>,
    rules: Vec<Rule>,
}

impl From<Limits> for StoredLimits {
    fn from(limits: Limits) -> StoredLimits {
        let Limits { given, anchors, mut rules, protects_git, containment, unknown, .. } = limits;
        for pattern in encode_entries(protects_git, &containment, &unknown) {
            rules.push(Rule { base: None, pattern, hides: false, origin: None, role: RuleRole::Firm });
        }
        StoredLimits { given, anchors, rules }
    }
}

impl From<StoredLimits> for Limits {
    fn from(stored: StoredLimits) -> Limits {
        let StoredLimits { given, anchors, rules } = stored;
        let given_patterns = [&given.hide[..], &given.read_only].concat();
        let mut limits =
            Limits { holding: (*given.holding).clone(), given, given_patterns, anchors, ..Limits::default() };
        // The rules decide, not `given`: a run also has the `--protect-git` of its agent.
        for rule in rules {
            match Entry::decode(&rule.pattern, rule.hides) {
                Entry::Pattern => limits.rules.push(rule),
                Entry::ProtectGit => limits.protects_git = true,
                Entry::Containment(containment) => limits.containment.push(containment),
                Entry::Holding(_) => {}
                Entry::Unknown(unknown) => limits.unknown.push(unknown),
            }
        }
        limits
    }
}
