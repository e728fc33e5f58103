//! [`Profiles`]: the contents of AWS's `config` and `credentials` files, parsed by aws-config.

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};
use aws_runtime::env_config::property::PropertiesKey;
use aws_types::os_shim_internal::{Env, Fs};
use nexus_errors::{CodedResult, error};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::super::text::{unpadded, unquoted};

/// The one setting whose value is a shell command, in which quotes, `#` and `;` have a meaning.
const PROCESS: &str = "credential_process";

/// Parsed profiles. Empty values count as unset. It has no `Debug`, because it holds secrets.
pub(crate) struct Profiles(ProfileSet);

/// One of them.
#[derive(Clone, Copy)]
pub(crate) struct Profile<'a> {
    /// Its name.
    pub name: &'a str,
    /// All profiles of the same files.
    pub all: &'a Profiles,
}

impl Profiles {
    /// Parses both files. Settings in `credentials` take precedence.
    pub(super) fn parse(config: &str, credentials: &str) -> CodedResult<Profiles> {
        let files = EnvConfigFiles::builder()
            .with_contents(EnvConfigFileKind::Config, normalize(config))
            .with_contents(EnvConfigFileKind::Credentials, normalize(credentials))
            .build();
        let (fs, env) = (Fs::from_slice(&[]), Env::from_slice(&[]));
        let parsed = nexus_kernel::block_on(aws_config::profile::load(&fs, &env, &files, None));
        parsed.map(Profiles).map_err(|_| {
            error!(InvalidInput, "cannot parse the AWS profiles").hint("check them with `aws configure list`")
        })
    }

    /// The profile with this name, if it exists.
    pub(super) fn profile<'a>(&'a self, name: &'a str) -> Option<Profile<'a>> {
        self.0.get_profile(&encode(name)).map(|_| Profile { name, all: self })
    }
}

impl<'a> Profile<'a> {
    /// A setting.
    pub(super) fn get(self, key: &str) -> Option<&'a str> {
        value(self.all.0.get_profile(&encode(self.name))?.get(key)?)
    }

    /// The command of `credential_process`.
    pub(super) fn process(self) -> Option<String> {
        let command = self.all.0.get_profile(&encode(self.name))?.get(PROCESS).filter(|command| !command.is_empty())?;
        Some(percent_decode_str(command).decode_utf8_lossy().into_owned())
    }

    /// A setting that is indented below `group`.
    pub(super) fn nested(self, group: &str, key: &str) -> Option<&'a str> {
        let mut settings = self.get(group)?.lines().filter_map(|line| line.split_once('='));
        value(settings.find(|(name, _)| name.trim() == key)?.1)
    }

    /// A setting for one service, from the `[services]` section that the profile names.
    pub(super) fn service(self, service: &str, key: &str) -> Option<&'a str> {
        let section = PropertiesKey::builder().section_key("services").section_name(encode(self.get("services")?));
        let key = section.property_name(service).sub_property_name(key).build().ok()?;
        value(self.all.0.other_sections().get(&key)?)
    }

    /// A setting from the `[sso-session]` section that the profile names.
    pub(super) fn sso_session(self, key: &str) -> Option<&'a str> {
        value(self.all.0.sso_session(&encode(self.get("sso_session")?))?.get(key)?)
    }
}

fn value(text: &str) -> Option<&str> {
    Some(unquoted(text)).filter(|text| !text.is_empty())
}

/// Rewrites what the AWS command line or the first release of Nexus accepts, but aws-config refuses or misreads:
/// indented settings, `name: value`, stray lines, any character in a section's name, and `#` or `;` in a command.
fn normalize(text: &str) -> String {
    let mut lines = Vec::new();
    // The indentation of the preceding setting if it had no value, and so may have settings nested below it.
    let mut group = None;
    for raw in text.lines() {
        let (line, indent) = (unpadded(raw), raw.chars().take_while(|c| c.is_whitespace()).count());
        if let Some(rest) = line.strip_prefix('[') {
            lines.push(format!("[{}]", heading(rest.split(']').next().unwrap_or_default())));
            group = None;
            continue;
        }
        let Some((name, value)) = line.split_once(['=', ':']) else { continue };
        let (name, value) = (unpadded(name).to_ascii_lowercase(), unpadded(value));
        if lines.is_empty() || name.is_empty() || name.contains(['#', ';']) {
            continue;
        }
        if group.is_some_and(|outer| indent > outer) {
            lines.push(format!("  {name} = {}", without_comment(value)));
        } else if name == PROCESS {
            lines.push(format!("{name} = {}", encode(value)));
            group = None;
        } else {
            lines.push(format!("{name} = {value}"));
            group = (value.is_empty() || value.starts_with(['#', ';'])).then_some(indent);
        }
    }
    lines.join("\n")
}

fn without_comment(value: &str) -> &str {
    [" #", " ;", "\t#", "\t;"].iter().fold(value, |value, mark| value.split(mark).next().unwrap_or_default())
}

fn heading(text: &str) -> String {
    match unpadded(text).split_once(char::is_whitespace) {
        Some((kind @ ("profile" | "sso-session" | "services"), name)) => format!("{kind} {}", encode(unquoted(name))),
        _ => encode(unpadded(text)),
    }
}

/// A section's name, or a command, in characters that aws-config allows and leaves as they are.
fn encode(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}
