//! The rules of a run, from its flags and its profile file.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;
use nexus::config::input;
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use serde::Deserialize;

use crate::args::typed_path;
use crate::commands::quota::SizeLimit;
use crate::confined::Variable;
use crate::rules::PROTECT_GIT_HELP;
use crate::services::ttl;

const MAX_PROFILE_BYTES: u64 = 1 << 20;

/// The flags, which are also the keys of a profile.
#[derive(Args, Deserialize, Debug, Clone, Default, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub struct Rules {
    /// The agent's name, for `log` and `undo`. A new run of an agent ends the access of its earlier ones
    /// [default: run]
    #[arg(long, value_name = "NAME")]
    pub agent: Option<String>,
    /// The user for whom the agent works, and whose rights limit it [default: you]
    #[arg(long = "for", value_name = "USER")]
    #[serde(rename = "for")]
    pub owner: Option<String>,
    /// Let the command read this path, in the volume or outside it. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    pub read: Vec<PathBuf>,
    /// Let the command read and change this path, in the volume or outside it. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path())]
    pub write: Vec<PathBuf>,
    /// Hide what matches this pattern in the volume, or this path outside it. Can be repeated
    #[arg(long, value_name = "GLOB")]
    pub hide: Vec<String>,
    /// Refuse changes to what matches this pattern in the volume, or to this path outside it. Can be repeated
    #[arg(long, value_name = "GLOB")]
    #[serde(alias = "read-only")]
    pub read_only: Vec<String>,
    #[arg(long, help = PROTECT_GIT_HELP)]
    #[serde(alias = "protect-git")]
    pub protect_git: bool,
    /// Work on a new branch with this name, to be reviewed with `diff` and `merge`
    #[arg(long, value_name = "NAME")]
    pub branch: Option<String>,
    /// Let the command add at most this much to the volume, such as 500M or 10G
    #[arg(long, value_name = "SIZE")]
    pub quota: Option<SizeLimit>,
    /// Resolve this manifest with the run's rights, into the directory $NEXUS_CONTEXT
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    pub context: Option<PathBuf>,
    /// Pass this environment variable on, or set it. Can be repeated
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub env: Vec<Variable>,
    /// How long to keep the snapshot that `undo` needs, such as 12h or 30d [default: 7d]
    #[arg(long, value_name = "DURATION")]
    #[serde(alias = "keep-snapshot")]
    pub keep_snapshot: Option<Lifetime>,
    /// Go on with weaker confinement if Linux lacks Landlock or has only its first version, as on Ubuntu 22.04 and RHEL 9
    #[arg(long)]
    #[serde(alias = "without-landlock")]
    pub without_landlock: bool,
}

impl Rules {
    /// Reads a profile file.
    pub fn from_file(path: &Path) -> CodedResult<Rules> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_PROFILE_BYTES + 1).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read the profile {}", path.display()))?;
        if bytes.len() as u64 > MAX_PROFILE_BYTES {
            return Err(error!(LimitExceeded, "{}: a profile must not be longer than 1 MiB", path.display()));
        }
        let mut rules =
            Rules::parse(&bytes).map_err(|error| error.reword(|error| format!("{}, {error}", path.display())))?;
        for typed in rules.read.iter_mut().chain(&mut rules.write).chain(&mut rules.context) {
            *typed = input::path(typed).or_code(ErrorCode::InvalidInput).with_context(|| path.display())?;
        }
        Ok(rules)
    }

    fn parse(bytes: &[u8]) -> CodedResult<Rules> {
        let text = input::decode(bytes).map_err(|line| error!(InvalidInput, "line {line}: this is not UTF-8 text"))?;
        toml::from_str(&text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = before.split('\n').count();
            let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
            error!(InvalidInput, "line {line}, column {column}: {}", error.message().replace('\n', ", "))
        })
    }

    /// These rules on top of a profile's: lists are joined, and single values replace the profile's.
    pub fn over(self, profile: Rules) -> Rules {
        Rules {
            agent: self.agent.or(profile.agent),
            owner: self.owner.or(profile.owner),
            // The first path chooses the volume and the working directory, and the last value of a variable counts.
            read: [self.read, profile.read].concat(),
            write: [self.write, profile.write].concat(),
            env: [profile.env, self.env].concat(),
            hide: [self.hide, profile.hide].concat(),
            read_only: [self.read_only, profile.read_only].concat(),
            protect_git: self.protect_git || profile.protect_git,
            without_landlock: self.without_landlock || profile.without_landlock,
            branch: self.branch.or(profile.branch),
            quota: self.quota.or(profile.quota),
            context: self.context.or(profile.context),
            keep_snapshot: self.keep_snapshot.or(profile.keep_snapshot),
        }
    }
}

/// How long a snapshot is kept.
#[derive(Deserialize, Debug, Clone, Copy, PartialEq)]
#[serde(try_from = "String")]
pub struct Lifetime {
    pub sec: u64,
}

impl FromStr for Lifetime {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<Lifetime> {
        ttl(text).map(|sec| Lifetime { sec })
    }
}

impl TryFrom<String> for Lifetime {
    type Error = CodedError;

    fn try_from(text: String) -> CodedResult<Lifetime> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_from_windows_has_the_keys_of_the_flags() {
        let text = "\u{feff}for = 'bob'\r\nread-only = ['*.lock']\r\nenv = ['A', 'B=c=d']\r\nkeep_snapshot = '2h'\r\n";
        let rules = Rules::parse(text.as_bytes()).unwrap();
        assert_eq!((rules.owner.as_deref(), rules.read_only), (Some("bob"), vec!["*.lock".to_owned()]));
        assert_eq!(rules.env.iter().map(|set| set.value.as_deref()).collect::<Vec<_>>(), [None, Some("c=d")]);
        assert_eq!(rules.keep_snapshot, Some(Lifetime { sec: 7200 }));
    }

    #[test]
    fn errors_give_their_position() {
        for (text, expected) in [
            (&b"agent = 'a'\n  wirte = []"[..], "line 2, column 3: unknown field `wirte`"),
            (b"read = '/srv'", "line 1, column 8: invalid type"),
            (b"\nkeep_snapshot = 'soon'", "line 2, column 17: "),
            (b"\n\nagent = '\xff'", "line 3: this is not UTF-8"),
        ] {
            let error = Rules::parse(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn flags_add_to_lists_and_replace_single_values() {
        let parse = |text: &str| Rules::parse(text.as_bytes()).unwrap();
        let rules = parse("agent = 'flag'\nhide = ['a']").over(parse("agent = 'file'\nbranch = 'b'\nhide = ['b']"));
        assert_eq!(rules, parse("agent = 'flag'\nbranch = 'b'\nhide = ['a', 'b']"));
    }
}
