//! The rules of a run, from its flags and its profile file.

mod containment;
pub(crate) mod denials;
pub(crate) mod held;
pub mod limit;
mod patterns;
pub mod secrets;
pub(crate) mod toml_file;
mod variable;

use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;
use nexus::config::input;
use nexus_client::values::{ttl, typed_path};
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_services::api::Containment;
use serde::Deserialize;

pub use self::containment::{ContainmentArgs, HostRule};
use self::limit::SizeLimit;
pub use self::patterns::{PROTECT_GIT_HELP, Warnings, add_patterns, check};
pub(crate) use self::patterns::{covers, git_patterns};
use self::toml_file::TomlFile;
pub use self::variable::Variable;

/// The value of `--lift` that stands for `--protect-git`.
pub(crate) const GIT_RULE: &str = nexus_services::api::Holding::GIT_RULE;

/// The flags, which are also the keys of a profile.
#[derive(Args, Deserialize, Debug, Clone, Default, PartialEq)]
#[serde(default)]
pub struct Rules {
    /// Let the command change this directory, with the patterns, log, diff and undo of a volume, also if it is in none
    /// [default: with --preset or --branch, the current one]
    #[arg(long, value_name = "DIR", value_parser = typed_path(), help_heading = "Project and undo")]
    pub project: Option<PathBuf>,
    /// Work on the branch with this name, to be reviewed with `diff` and `merge`. Without --server, it is created if need be
    #[arg(long, value_name = "NAME", help_heading = "Project and undo")]
    pub branch: Option<String>,
    /// Start the branch as a copy of what git does not ignore, so that you can edit, switch and pull meanwhile. A volume's
    /// branch is always frozen
    #[arg(long, help_heading = "Project and undo")]
    pub frozen: bool,
    /// In a tracked directory, log changes and denials but not the files that are read, which makes searches faster
    #[arg(long, help_heading = "Project and undo")]
    #[serde(alias = "no-read-log")]
    pub no_read_log: bool,
    /// How long to keep what `undo` needs, such as 12h or 30d [default: 7d]
    #[arg(long, value_name = "DURATION", help_heading = "Project and undo")]
    #[serde(alias = "keep-snapshot")]
    pub keep_snapshot: Option<Lifetime>,
    /// Let the command read this path, in the volume or outside it. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path(), help_heading = "Files")]
    pub read: Vec<PathBuf>,
    /// Let the command read and change this path, in the volume or outside it. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path(), help_heading = "Files")]
    pub write: Vec<PathBuf>,
    /// Hide what matches this pattern in the project or volume, or this path outside it. Can be repeated
    #[arg(long, value_name = "GLOB", help_heading = "Files")]
    pub hide: Vec<String>,
    /// Refuse changes to what matches this pattern in the project or volume, or to this path outside it. Can be repeated
    #[arg(long, value_name = "GLOB", help_heading = "Files")]
    #[serde(alias = "read-only")]
    pub read_only: Vec<String>,
    #[arg(long, help = PROTECT_GIT_HELP, help_heading = "Files")]
    #[serde(alias = "protect-git")]
    pub protect_git: bool,
    /// Drop this pattern of the preset or profile, or with protect-git, that flag. A file is exempted from the preset's
    /// patterns. Can be repeated
    #[arg(long, value_name = "GLOB", help_heading = "Files")]
    pub lift: Vec<String>,
    #[arg(skip)]
    #[serde(skip)]
    pub held: held::HeldRules,
    /// Give the command this path in the project directly, as sockets and shared SQLite databases need it. No pattern,
    /// log or undo applies there. Can be repeated
    #[arg(long, value_name = "PATH", value_parser = typed_path(), help_heading = "Files")]
    pub plain: Vec<PathBuf>,
    /// Give the command the build directories that git ignores directly, such as node_modules, target and .venv, so that
    /// installs and builds run at native speed. Nothing in them is hidden, held, logged or undone
    #[arg(long, help_heading = "Files")]
    #[serde(alias = "plain-builds")]
    pub plain_builds: bool,
    #[command(flatten)]
    #[serde(skip)]
    pub containment: ContainmentArgs,
    /// Lift the network rules of the preset or profile
    #[arg(long, conflicts_with_all = ["allow_host", "allow_local", "publish", "no_network"], help_heading = "Network")]
    #[serde(alias = "open-network")]
    pub open_network: bool,
    #[command(flatten)]
    #[serde(skip)]
    pub secrets: secrets::SecretArgs,
    /// Let the command add at most this much to the project or volume, such as 500M or 10G
    #[arg(long, value_name = "SIZE", help_heading = "Resource limits")]
    pub quota: Option<SizeLimit>,
    /// Kill the command after this time, such as 30m, and exit with 124
    #[arg(long, value_name = "DURATION", help_heading = "Resource limits")]
    pub timeout: Option<Lifetime>,
    /// The agent's name, for `log` and `undo`. A new run of an agent ends the access of its earlier ones
    /// [default: the preset's name, or run; with a number if that is running]
    #[arg(long, value_name = "NAME", help_heading = "Identity and environment")]
    pub agent: Option<String>,
    /// The user for whom the agent works, and whose rights limit it [default: you]
    #[arg(long = "for", value_name = "USER", help_heading = "Identity and environment")]
    #[serde(rename = "for")]
    pub owner: Option<String>,
    /// Pass this environment variable on, or set it. A * at the end of a name stands for any rest. Can be repeated
    #[arg(long, value_name = "NAME[=VALUE]", help_heading = "Identity and environment")]
    pub env: Vec<Variable>,
    /// In a branch of a server, share the preset's home directory, caches and conversations with no other branch
    #[arg(long, help_heading = "Identity and environment")]
    #[serde(alias = "own-home")]
    pub own_home: bool,
    /// Resolve this manifest with the run's rights, into the directory $NEXUS_CONTEXT
    #[arg(long, value_name = "FILE", value_parser = typed_path(), help_heading = "Identity and environment")]
    pub context: Option<PathBuf>,
    /// Let the command start sandboxes of its own, as bubblewrap and Chromium do. It weakens this one
    #[arg(long, help_heading = "Weaker confinement")]
    pub nested: bool,
    /// Go on with weaker confinement if Linux lacks Landlock or has only its first version, as on Ubuntu 22.04 and RHEL 9
    #[arg(long, help_heading = "Weaker confinement")]
    #[serde(alias = "without-landlock")]
    pub without_landlock: bool,
}

impl Rules {
    /// Reads a profile file.
    pub fn from_file(path: &Path) -> CodedResult<Rules> {
        let file = TomlFile::read(path, "profile")?;
        Rules::parse(&file, &[]).map_err(|error| error.reword(|error| format!("{}, {error}", path.display())))
    }

    /// Parses a file that may have `other_keys` too.
    pub(crate) fn parse(file: &TomlFile, other_keys: &[&str]) -> CodedResult<Rules> {
        let flags = Rules::augment_args(clap::Command::new("run"));
        let is_flag = |key: &str| flags.get_arguments().any(|flag| flag.get_long() == Some(&key.replace('_', "-")));
        file.check_keys(|key| is_flag(key) || other_keys.contains(&key))?;
        let mut rules = Rules { containment: file.parse()?, secrets: file.parse()?, ..file.parse()? };
        let others = rules.context.iter_mut().chain(&mut rules.project).chain(&mut rules.secrets.mask);
        for typed in rules.read.iter_mut().chain(&mut rules.write).chain(&mut rules.plain).chain(others) {
            *typed =
                input::path(typed).or_code(ErrorCode::InvalidInput).with_context(|| typed.display().to_string())?;
        }
        if rules.open_network && rules.containment.get().network.is_some() {
            return Err(error!(InvalidInput, "open_network contradicts the file's network rules"));
        }
        Ok(rules)
    }

    /// The network rules and resource limits.
    pub(crate) fn contained(&self) -> Containment {
        let mut containment = self.containment.get();
        containment.timeout_sec = self.timeout.map(|timeout| timeout.sec);
        containment
    }

    /// These rules on top of a profile's: lists are joined, and single values replace the profile's.
    pub(crate) fn over(self, mut profile: Rules) -> Rules {
        profile.lift_patterns(&self.lift);
        profile.protect_git &= !self.lift.iter().any(|rule| rule == GIT_RULE);
        if self.open_network {
            let ContainmentArgs { memory, cpus, pids, .. } = profile.containment;
            profile.containment = ContainmentArgs { memory, cpus, pids, ..ContainmentArgs::default() };
        }
        Rules {
            held: self.held_with(&profile),
            project: self.project.or(profile.project),
            plain: [self.plain, profile.plain].concat(),
            plain_builds: self.plain_builds || profile.plain_builds,
            lift: self.lift,
            nested: self.nested || profile.nested,
            open_network: self.open_network,
            containment: self.containment.over(profile.containment),
            secrets: self.secrets.over(profile.secrets),
            timeout: self.timeout.or(profile.timeout),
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
            own_home: self.own_home || profile.own_home,
            frozen: self.frozen || profile.frozen,
            no_read_log: self.no_read_log || profile.no_read_log,
            quota: self.quota.or(profile.quota),
            context: self.context.or(profile.context),
            keep_snapshot: self.keep_snapshot.or(profile.keep_snapshot),
        }
    }
}

/// A time of at least a second.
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

    fn parse(bytes: &[u8]) -> CodedResult<Rules> {
        Rules::parse(&TomlFile::decode(bytes)?, &[])
    }

    #[test]
    fn a_profile_from_windows_has_the_keys_of_the_flags() {
        let text = "\u{feff}for = 'bob'\r\nread-only = ['*.lock']\r\nenv = ['A', 'B=c=d']\r\nkeep_snapshot = '2h'\r\n";
        let rules = parse(text.as_bytes()).unwrap();
        assert_eq!((rules.owner.as_deref(), rules.read_only), (Some("bob"), vec!["*.lock".to_owned()]));
        assert_eq!(rules.env.iter().map(|set| set.value.as_deref()).collect::<Vec<_>>(), [None, Some("c=d")]);
        assert_eq!(rules.keep_snapshot, Some(Lifetime { sec: 7200 }));
    }

    #[test]
    fn errors_give_their_position() {
        for (text, expected) in [
            (&b"agent = 'a'\n  wirte = []"[..], "line 2, column 3: unknown field `wirte`"),
            (b"allow-host = ['https://a.example/']", "line 1, column 1"),
            (b"cpus = 0", "line 1, column 8: expected a number of processors"),
            (b"read = '/srv'", "line 1, column 8: invalid type"),
            (b"\nkeep_snapshot = 'soon'", "line 2, column 17: "),
            (b"\n\nagent = '\xff'", "line 3: this is not UTF-8"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn flags_add_to_lists_and_replace_single_values() {
        let parse = |text: &str| parse(text.as_bytes()).unwrap();
        let rules = parse("agent = 'flag'\nhide = ['a']").over(parse("agent = 'file'\nbranch = 'b'\nhide = ['b']"));
        assert_eq!(rules, parse("agent = 'flag'\nbranch = 'b'\nhide = ['a', 'b']"));
    }
}
