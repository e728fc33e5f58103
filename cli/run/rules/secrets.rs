//! The flags for secrets, for runs and jobs.

use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use nexus::config::input;
use nexus_client::values::typed_path;
use nexus_errors::{CodedError, CodedResult, ErrorCode, OrCode, error};
use nexus_sandbox::relay::secrets::canonical_host;
use nexus_services::api::SecretRules;
use serde::Deserialize;

/// The flags, which are also keys of a profile or preset.
#[derive(Args, Deserialize, Debug, Clone, Default, PartialEq)]
#[serde(default)]
pub struct SecretArgs {
    /// Let the command use this key at this HTTPS host, but not read it: the variable NAME has a stand-in. The host is
    /// allowed as by --allow-host. A run's SOURCE is env:VARIABLE, file:PATH or command:LINE [default: the variable NAME,
    /// else a masked file]. A job's value comes from its daemon or worker. Can be repeated
    // Parsed later, because a parser's error would quote a value that was given by mistake.
    #[arg(long, value_name = "NAME[@HOST,...][=SOURCE]", help_heading = "Secrets")]
    pub secret: Vec<String>,
    /// Let git push these branches, such as 'agent/*', to the project's remote with its secret, but not delete them. Can
    /// be repeated
    #[arg(long, value_name = "BRANCH", help_heading = "Secrets")]
    #[serde(alias = "allow-push")]
    pub allow_push: Vec<BranchPattern>,
    /// Give the command this dotenv file with stand-ins for its values. Can be repeated
    #[arg(long, value_name = "FILE", value_parser = typed_path(), help_heading = "Secrets")]
    pub mask: Vec<PathBuf>,
    /// Keep the real value of this variable in masked files. A * at the end stands for any rest. Can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', help_heading = "Secrets")]
    pub unmask: Vec<String>,
}

impl SecretArgs {
    /// These flags on top of a file's.
    pub(super) fn over(self, mut file: SecretArgs) -> SecretArgs {
        file.secret.extend(self.secret);
        file.allow_push.extend(self.allow_push);
        file.mask.extend(self.mask);
        file.unmask.extend(self.unmask);
        file
    }

    /// One for each name, with the hosts of all its flags.
    pub(crate) fn parsed(&self) -> CodedResult<Vec<SecretFlag>> {
        let mut all = Vec::<SecretFlag>::new();
        for text in &self.secret {
            let flag: SecretFlag = text.parse()?;
            match all.iter_mut().find(|other| other.name == flag.name) {
                Some(other) if other.source == flag.source && other.hosts.is_empty() == flag.hosts.is_empty() => {
                    other.hosts.extend(flag.hosts);
                }
                Some(_) => {
                    return Err(error!(InvalidInput, "the secret {} is given in two different ways", flag.name)
                        .hint("give it once, with commas between its hosts"));
                }
                None => all.push(flag),
            }
        }
        Ok(all)
    }
}

/// A value of `--secret`.
pub(crate) struct SecretFlag {
    pub name: String,
    pub hosts: Vec<String>,
    pub source: Option<NamedSource>,
}

#[derive(PartialEq)]
pub(crate) enum NamedSource {
    Variable(String),
    File(PathBuf),
    Command(String),
}

impl FromStr for SecretFlag {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<SecretFlag> {
        let invalid = || {
            error!(InvalidInput, "--secret takes the name of a variable, and never its value")
                .hint("write NAME@HOST, or add =env:VARIABLE, =file:PATH or =command:LINE")
        };
        let (target, source) = text.split_once('=').map_or((text, None), |(target, source)| (target, Some(source)));
        let source = match source.map(|source| source.trim().split_once(':')) {
            None => None,
            Some(Some(("env", name))) if is_name(name) => Some(NamedSource::Variable(name.to_owned())),
            Some(Some(("file", path))) => {
                Some(NamedSource::File(input::path(&PathBuf::from(path)).or_code(ErrorCode::InvalidInput)?))
            }
            Some(Some(("command", line))) => Some(NamedSource::Command(line.to_owned())),
            Some(_) => return Err(invalid()),
        };
        let mut parts = target.splitn(2, '@');
        let name = input::clean(parts.next().unwrap_or_default());
        if !is_name(name) {
            return Err(invalid());
        }
        let hosts = parts.flat_map(|list| list.split(',')).map(|host| canonical_host(input::clean(host)));
        let hosts = hosts.collect::<Result<_, _>>().or_code(ErrorCode::InvalidInput)?;
        Ok(SecretFlag { name: name.to_owned(), hosts, source })
    }
}

/// `--secret $TOKEN` or `--secret $(gh auth token)` would put the value into messages and a job's record.
fn is_name(text: &str) -> bool {
    let is_random = |word: &str| word.len() > 30 || word.len() >= 20 && word.contains(char::is_numeric);
    let is_value = text.contains(char::is_lowercase) && std::env::vars_os().any(|(_, value)| value == text);
    SecretRules::is_name(text) && !is_value && !text.split('_').any(is_random)
}

/// A valid value of `--allow-push`.
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(try_from = "String")]
pub struct BranchPattern(pub String);

impl FromStr for BranchPattern {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<BranchPattern> {
        let name = input::clean(text).trim_start_matches("refs/heads/").replace("**", "*");
        if name.split('/').any(str::is_empty)
            || name.starts_with("refs/")
            || name.matches('*').count() > 1
            || name.contains(|letter: char| letter.is_control() || " ~^:?[{,\\".contains(letter))
        {
            return Err(error!(InvalidInput, "expected the name of one branch, with at most one *, such as 'agent/*'"));
        }
        Ok(BranchPattern(name))
    }
}

impl TryFrom<String> for BranchPattern {
    type Error = CodedError;

    fn try_from(text: String) -> CodedResult<BranchPattern> {
        text.parse()
    }
}
