//! [`Preset`]: a named profile, put together from the files that extend each other.

mod acp;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use nexus::config::Environment;
use nexus_client::notice::shell_word;
use nexus_errors::{CodedResult, error};
use serde::{Deserialize, Serialize};

pub(crate) use self::acp::ACP_IS_ON;
pub(crate) use self::acp::AcpWords;
use crate::machine::Machine;
use crate::rules::Rules;
use crate::rules::held::HoldKeys;
use crate::rules::limit::SizeLimit;
use crate::rules::toml_file::TomlFile;

const BUILT_IN: [(&str, &str); 8] = [
    ("agent-settings", include_str!("builtin/agent-settings.toml")),
    ("aider", include_str!("builtin/aider.toml")),
    ("base", include_str!("builtin/base.toml")),
    ("claude", include_str!("builtin/claude.toml")),
    ("codex", include_str!("builtin/codex.toml")),
    ("gemini", include_str!("builtin/gemini.toml")),
    ("opencode", include_str!("builtin/opencode.toml")),
    ("shell", include_str!("builtin/shell.toml")),
];
/// What a user's preset extends by default.
const BASE: &str = "base";
/// Those that are only parts of others.
const UNLISTED: [&str; 2] = ["agent-settings", BASE];
const MAX_LAYERS: usize = 32;
const KEYS: [&str; 22] = [
    "description",
    "extends",
    "command",
    "arguments",
    "install",
    "toolchains",
    "state",
    "copy",
    "keep",
    "keep_keys",
    "cache",
    "base_urls",
    "secret_hosts",
    "downloads",
    "download_limit",
    "history",
    "answers",
    "inactive",
    "temporary",
    "prompt_arguments",
    "prompt_hook",
    "acp_words",
];
/// Stands for the project in a path of `state` and in a key of `answers`.
pub(crate) const PROJECT: &str = "{project}";

/// A preset, with all that it extends.
#[derive(Default)]
pub struct Preset {
    pub rules: Rules,
    pub settings: Settings,
    /// Its own file first.
    pub layers: Vec<Layer>,
}

/// The keys that a preset has besides those of a profile.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Settings {
    pub description: String,
    extends: Option<String>,
    pub(crate) command: Vec<String>,
    /// What always follows the program.
    arguments: Vec<String>,
    /// The variables, and the keys in the form `FILE#KEY`, whose URLs name further hosts.
    pub base_urls: Vec<String>,
    /// For the name of each key, such settings and then a URL. The first that is set has the host of its `--secret`.
    pub(crate) secret_hosts: BTreeMap<String, Vec<String>>,
    /// Shown read-only.
    pub install: Vec<PathBuf>,
    /// Shown copy-on-write, besides the installations that a run finds by itself.
    pub toolchains: Vec<PathBuf>,
    /// Shown writable, and created if missing: as a directory if it ends in a slash.
    pub state: Vec<String>,
    /// Files that each run gets a copy of.
    pub copy: Vec<PathBuf>,
    /// Files that each run gets a copy of, which is written back.
    pub keep: Vec<PathBuf>,
    /// JSON files of which only these keys are written back.
    pub keep_keys: BTreeMap<PathBuf, Vec<String>>,
    /// Directories that last between the runs in a project, apart from the owner's.
    pub cache: Vec<PathBuf>,
    /// Caches whose content is removed when those of all projects exceed `download_limit`.
    pub downloads: Vec<PathBuf>,
    pub download_limit: Option<SizeLimit>,
    /// Like `cache`, but stored with the project's lasting files. A directory ends in a slash.
    pub history: Vec<String>,
    /// JSON or TOML files that are copied, and of which these keys last for the project.
    pub answers: BTreeMap<PathBuf, Vec<String>>,
    /// Paths at which a run does not see what earlier ones have written.
    pub inactive: Vec<PathBuf>,
    /// Paths whose content ends with the run.
    pub temporary: Vec<PathBuf>,
    /// What comes between the program and a prompt.
    prompt_arguments: Vec<String>,
    pub(crate) prompt_hook: Option<PromptHook>,
    /// The words of a command by which it speaks the Agent Client Protocol.
    acp_words: Vec<String>,
    #[serde(skip)]
    pub name: String,
    /// The part of `install` that is not the everyday tools of the built-in base.
    #[serde(skip)]
    pub agent_install: Vec<PathBuf>,
}

/// How an agent is told to run a command before each prompt. An empty table stands for no hook.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields, expecting = "a table with `event`, and `option` or `file`")]
pub(crate) struct PromptHook {
    /// The key below `hooks` in the agent's settings.
    pub event: String,
    /// The program's option that takes further settings as JSON.
    pub option: Option<String>,
    /// The settings that get the hook if the option cannot be used.
    pub file: Option<PathBuf>,
}

/// One file of a preset.
#[derive(Serialize)]
pub struct Layer {
    pub name: String,
    pub source: String,
    pub text: String,
}

/// The folder of the user's own presets.
fn folder() -> Option<PathBuf> {
    Some(Environment { root: false, ..Environment::of_process() }.config_file()?.with_file_name("presets"))
}

/// The names of all presets that can be run.
pub fn names() -> BTreeSet<String> {
    let files = folder().and_then(|dir| dir.read_dir().ok()).into_iter().flatten().flatten();
    let own = files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".toml")?.to_owned()));
    let all = BUILT_IN.iter().map(|(name, _)| (*name).to_owned()).chain(own);
    all.filter(|name| is_name(name) && !UNLISTED.contains(&name.as_str())).collect()
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

/// Expands `~`. A preset is used in any directory, so it can have no relative path.
pub(crate) fn absolute(typed: &Path, machine: &Machine) -> CodedResult<PathBuf> {
    let path = machine.host.expand(typed)?;
    if !path.is_absolute() {
        return Err(error!(InvalidInput, "the path {} must start with / or ~/", typed.display()));
    }
    Ok(path)
}

/// The user's own file for a preset. A dangling link counts, so that it is reported.
fn own_file(name: &str) -> Option<PathBuf> {
    let path = folder()?.join(format!("{name}.toml"));
    (is_name(name) && path.symlink_metadata().is_ok()).then_some(path)
}

impl Preset {
    /// Loads the user's preset of this name, or else the built-in one.
    pub fn load(name: &str) -> CodedResult<Preset> {
        Preset::load_layer(name, own_file(name), MAX_LAYERS, &Machine::of_process())
    }

    /// Loads the file `own`, or without one the built-in preset, with all that it extends.
    fn load_layer(name: &str, own: Option<PathBuf>, layers_left: usize, machine: &Machine) -> CodedResult<Preset> {
        if layers_left == 0 {
            return Err(error!(InvalidInput, "the preset {name} extends itself"));
        }
        let built_in = BUILT_IN.iter().find(|(known, _)| *known == name).map(|(_, text)| *text);
        let file = match (&own, built_in) {
            (Some(path), _) => TomlFile::read(path, "preset")?,
            (None, Some(text)) => TomlFile(text.to_owned()),
            (None, None) => {
                let known = Vec::from_iter(names()).join(", ");
                return Err(error!(NotFound, "there is no preset {name:?}").hint(format!("choose one of {known}")));
            }
        };
        let source = own.as_ref().map_or("built in".to_owned(), |path| path.display().to_string());
        let Preset { rules, mut settings, .. } =
            Preset::parse(&file, machine).map_err(|error| error.reword(|error| format!("{source}, {error}")))?;
        settings.name = name.to_owned();
        if name == BASE && own.is_none() {
            settings.agent_install.clear();
        }
        let extended = match settings.extends.as_deref() {
            None if own.is_some() && built_in.is_some() => Some(name),
            None if own.is_some() => Some(BASE),
            extended => extended,
        };
        let mut below = match extended {
            Some(other) if other == name && built_in.is_some() => {
                Preset::load_layer(name, None, layers_left - 1, machine)?
            }
            Some(other) => Preset::load_layer(other, own_file(other), layers_left - 1, machine)?,
            None => Preset::default(),
        };
        below.layers.insert(0, Layer { name: name.to_owned(), source, text: file.0 });
        Ok(Preset { rules: rules.over(below.rules), settings: settings.over(below.settings), layers: below.layers })
    }

    /// Parses one file, without what it extends.
    pub(crate) fn parse(file: &TomlFile, machine: &Machine) -> CodedResult<Preset> {
        let mut rules = Rules::parse(file, &[&KEYS[..], &HoldKeys::NAMES].concat())?;
        file.parse::<HoldKeys>()?.add_to(&mut rules);
        let mut settings: Settings = file.parse()?;
        settings.agent_install.clone_from(&settings.install);
        settings.check(machine)?;
        Ok(Preset { rules, settings, layers: Vec::new() })
    }

    /// Its rules, without the paths that this machine lacks. Those to write stay, and the run creates them.
    pub(crate) fn applicable_rules(&self, machine: &Machine) -> Rules {
        let mut rules = self.rules.clone();
        let will_exist = |path: &Path| machine.exists(path) || self.rules.write.iter().any(|dir| dir.starts_with(path));
        let applies = |pattern: &String| {
            let path = machine.expand_pattern(pattern).unwrap_or_else(|| pattern.clone());
            !path.starts_with('/') || path.contains(['*', '?', '[', '{']) || will_exist(path.as_ref())
        };
        rules.hide.retain(applies);
        rules.read_only.retain(applies);
        rules.read.retain(|path| machine.exists(path));
        rules.plain.retain(|path| machine.exists(path));
        rules
    }

    /// The command to run. Words that start with an option are arguments for the preset's own.
    pub(crate) fn command(&self, given: &[OsString], machine: &Machine) -> Vec<OsString> {
        let own = self.settings.own_command(machine);
        let has_program = given.first().is_some_and(|word| !word.as_encoded_bytes().starts_with(b"-"));
        let mut words = if has_program { given.to_vec() } else { [own.as_slice(), given].concat() };
        if self.settings.is_own_program(&words, machine) {
            words.splice(1..1, self.settings.arguments.iter().map(OsString::from));
        }
        words
    }
}

impl Settings {
    fn own_command(&self, machine: &Machine) -> Vec<OsString> {
        let expand = |word: &String| match word.as_str() {
            "$SHELL" => machine.variable("SHELL").cloned().unwrap_or_else(|| "sh".into()),
            _ => machine.expand_pattern(word).unwrap_or_else(|| word.clone()).into(),
        };
        self.command.iter().map(expand).collect()
    }

    /// Whether a command starts the preset's own program, by any path.
    pub(crate) fn is_own_program(&self, command: &[OsString], machine: &Machine) -> bool {
        let program = |words: &[OsString]| Some(Path::new(words.first()?).file_name()?.to_owned());
        program(command).is_some() && program(command) == program(&self.own_command(machine))
    }

    pub(crate) fn acp_words(&self) -> AcpWords {
        let program = self.command.first().and_then(|path| path.rsplit('/').next()).unwrap_or_default().to_owned();
        AcpWords { program, words: self.acp_words.clone(), prompt_arguments: self.prompt_arguments.clone() }
    }

    /// Says how to pass `words`, which could not be run as a command, to the preset's program.
    pub(crate) fn prompt_hint(&self, words: &[OsString]) -> Option<String> {
        let program = self.command.first()?;
        let first = words.first()?.to_string_lossy();
        let is_prompt = first.contains(char::is_whitespace);
        if !is_prompt && (program == "$SHELL" || first == *program || first.contains('/')) {
            return None;
        }
        let mut line = self.command.clone();
        if is_prompt {
            line.extend(self.prompt_arguments.iter().cloned());
        }
        line.extend(words.iter().map(shell_word));
        Some(format!(
            "to pass it to {program}, name the program first: nexus-fuse run --preset {} -- {}",
            self.name,
            line.join(" ")
        ))
    }

    fn check(&self, machine: &Machine) -> CodedResult<()> {
        if let Some(PromptHook { event, option, file }) = &self.prompt_hook {
            if event.is_empty() != (option.is_none() && file.is_none()) {
                return Err(error!(InvalidInput, "prompt_hook needs `event`, and `option` or `file`"));
            }
            if let Some(file) = file {
                absolute(file, machine)?;
            }
        }
        let paths =
            self.install.iter().chain(&self.copy).chain(&self.keep).chain(&self.cache).chain(self.keep_keys.keys());
        let paths =
            paths.chain(&self.downloads).chain(&self.inactive).chain(&self.temporary).chain(self.answers.keys());
        for path in paths
            .chain(&self.toolchains)
            .map(PathBuf::as_path)
            .chain(self.state.iter().chain(&self.history).map(Path::new))
        {
            absolute(path, machine)?;
        }
        Ok(())
    }

    fn over(self, mut below: Settings) -> Settings {
        for (path, keys) in self.keep_keys {
            below.keep_keys.entry(path).or_default().extend(keys);
        }
        for (path, keys) in self.answers {
            below.answers.entry(path).or_default().extend(keys);
        }
        let has_command = !self.command.is_empty();
        let has_other_program = has_command && self.command.first() != below.command.first();
        Settings {
            description: if self.description.is_empty() { below.description } else { self.description },
            extends: None,
            command: if has_command { self.command } else { below.command },
            arguments: [below.arguments, self.arguments].concat(),
            base_urls: [below.base_urls, self.base_urls].concat(),
            secret_hosts: below.secret_hosts.into_iter().chain(self.secret_hosts).collect(),
            install: [below.install, self.install].concat(),
            toolchains: [below.toolchains, self.toolchains].concat(),
            state: [below.state, self.state].concat(),
            copy: [below.copy, self.copy].concat(),
            keep: [below.keep, self.keep].concat(),
            keep_keys: below.keep_keys,
            cache: [below.cache, self.cache].concat(),
            downloads: [below.downloads, self.downloads].concat(),
            download_limit: self.download_limit.or(below.download_limit),
            history: [below.history, self.history].concat(),
            answers: below.answers,
            inactive: [below.inactive, self.inactive].concat(),
            temporary: [below.temporary, self.temporary].concat(),
            prompt_arguments: if has_command || !self.prompt_arguments.is_empty() {
                self.prompt_arguments
            } else {
                below.prompt_arguments
            },
            prompt_hook: match self.prompt_hook {
                // Another program would not know the option.
                None if has_other_program => below.prompt_hook.map(|hook| PromptHook { option: None, ..hook }),
                own => own.or(below.prompt_hook),
            },
            acp_words: [below.acp_words, self.acp_words].concat(),
            name: self.name,
            agent_install: [below.agent_install, self.agent_install].concat(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::testing::machine;

    #[test]
    fn every_built_in_preset_has_a_command_network_rules_and_the_base() {
        for (name, _) in BUILT_IN.iter().filter(|(name, _)| !UNLISTED.contains(name)) {
            let preset = Preset::load_layer(name, None, MAX_LAYERS, &machine(&[])).unwrap();
            assert!(
                !preset.command(&[], &machine(&[])).is_empty() && preset.rules.contained().network.is_some(),
                "{name}"
            );
            assert!(preset.rules.protect_git && !preset.rules.nested && preset.rules.hide.contains(&"**/.env".into()));
        }
    }

    #[test]
    fn its_arguments_follow_only_its_own_program() {
        let settings = Settings { command: vec!["tool".into()], arguments: vec!["-x".into()], ..Settings::default() };
        let preset = Preset { settings, ..Preset::default() };
        for (given, expected) in
            [("", "tool -x"), ("-p hi", "tool -x -p hi"), ("/bin/tool a", "/bin/tool -x a"), ("ls", "ls")]
        {
            let given: Vec<_> = given.split_whitespace().map(OsString::from).collect();
            assert_eq!(preset.command(&given, &machine(&[])).join(" ".as_ref()), expected);
        }
    }
}
