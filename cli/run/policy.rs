//! [`Policy`]: what the user asks of a run, from its flags, its profile and its preset.

use std::ffi::OsString;
use std::path::PathBuf;

use nexus_client::connect::server_flags;
use nexus_client::values::agent_name;
use nexus_errors::{CodedResult, error};
use nexus_mount::confine::secrets::SecretSources;
use nexus_services::api::SecretRules;

use crate::machine::Machine;
use crate::preset::{Preset, Settings};
use crate::remote_paths::DEFAULT_TOP;
use crate::rules::{GIT_RULE, Rules, covers};
use crate::saved::{Grants, is_pattern};

const DEFAULT_AGENT: &str = "run";

/// The arguments of `nexus-fuse run`.
#[derive(Default)]
pub struct Options {
    pub command: Vec<OsString>,
    pub rules: Rules,
    pub preset: Option<String>,
    pub profile: Option<PathBuf>,
    /// Whether to filter the Agent Client Protocol. By default the preset decides.
    pub acp: Option<bool>,
    /// The name of a sandbox that outlives its commands.
    pub detach: Option<String>,
    /// The volume to work in.
    pub mount: Option<PathBuf>,
    /// Where the command sees the files of a server.
    pub at: Option<PathBuf>,
    /// The mount options for the files of a server.
    pub mount_options: Vec<String>,
}

pub(crate) struct Policy {
    pub command: Vec<OsString>,
    /// The flags, over the profile, over the preset.
    pub rules: Rules,
    /// The project's saved grants, once they have been added to `rules`.
    pub saved: Grants,
    /// The flags over the profile, without the preset.
    pub own_rules: Rules,
    /// The agent's name, by default that of the preset.
    pub agent: String,
    pub detach: Option<String>,
    pub acp: Option<bool>,
    /// What the preset has besides rules.
    pub preset: Option<Settings>,
    /// The patterns that the user has not asked for, and that come from the preset alone.
    pub preset_patterns: Vec<String>,
    /// The preset's writable directories that do not exist yet, each as it is written and as a canonical path.
    pub missing_dirs: Vec<PathBuf>,
    /// The values that `--lift` takes.
    pub liftable: Vec<String>,
    /// Those that would change anything: no flag lifts or repeats them.
    pub worth_lifting: Vec<String>,
    /// The flags alone.
    pub flags: Rules,
    /// Empty until the project has been read.
    pub secrets: RunSecrets,
}

/// What follows from `--secret`, `--allow-push` and `--mask`.
#[derive(Default)]
pub struct RunSecrets {
    pub rules: SecretRules,
    pub(crate) sources: SecretSources,
    /// The canonical paths of the files that the daemon masks.
    pub masked: Vec<PathBuf>,
    /// The files that are hidden in the view, since they are masked or are sources.
    pub(crate) hidden: Vec<PathBuf>,
    /// What the masked files show as it is.
    pub(crate) unmasked: Vec<nexus_services::secrets::dotenv::Assignment>,
}

impl Options {
    /// Where the command would see its project on a server. Without a project, its first path there counts.
    pub(crate) fn remote_directory(&self, rules: &Rules) -> PathBuf {
        let top = self.at.as_deref().unwrap_or(DEFAULT_TOP.as_ref());
        let mut paths = rules.project.iter().chain(&rules.write).chain(&rules.read);
        paths.find(|path| path.starts_with(top)).map_or(top, PathBuf::as_path).components().collect()
    }
}

impl Policy {
    /// Reads the preset and the profile that the options name.
    pub(crate) fn load(options: &Options, machine: &Machine) -> CodedResult<Policy> {
        let preset = options.preset.as_deref().map(Preset::load).transpose()?;
        let profile = options.profile.as_deref().map(Rules::from_file).transpose()?;
        Policy::combine(options, profile.unwrap_or_default(), preset, machine)
    }

    pub(crate) fn combine(
        options: &Options,
        profile: Rules,
        preset: Option<Preset>,
        machine: &Machine,
    ) -> CodedResult<Policy> {
        let of_preset = preset.as_ref().map(|preset| preset.applicable_rules(machine)).unwrap_or_default();
        let mut missing_dirs = Vec::new();
        for typed in of_preset.write.iter().filter(|path| !machine.exists(path)) {
            missing_dirs.push(typed.clone());
            missing_dirs.extend(machine.resolve_parents(typed).map(|resolved| resolved.path));
        }
        let own_patterns = [patterns(&profile), patterns(&options.rules)].concat();
        let mut preset_patterns = patterns(&of_preset);
        preset_patterns.retain(|pattern| !own_patterns.contains(pattern));

        let own_rules = options.rules.clone().over(profile.clone());
        let inherited = profile.over(of_preset);
        let mut liftable = patterns(&inherited);
        if inherited.protect_git {
            liftable.push(GIT_RULE.to_owned());
        }
        let mut flags = options.rules.clone();
        for rule in flags.lift.iter_mut().filter(|rule| !liftable.contains(rule)) {
            let mut path = PathBuf::from(&rule);
            if !server_flags().server.is_empty() {
                path = options.remote_directory(&own_rules).join(path);
            }
            let file = lifted_file(&path.to_string_lossy(), machine)
                .filter(|file| preset_patterns.iter().any(|pattern| covers(pattern, file.as_ref())));
            *rule = file.ok_or_else(|| {
                error!(InvalidInput, "there is no pattern '{rule}' to lift").hint("--explain lists the patterns")
            })?;
        }
        let given = patterns(&flags);
        let is_in_flags = |rule: &String| {
            flags.lift.contains(rule) || given.iter().any(|own| own == rule || covers(rule, own.as_ref()))
        };
        let worth_lifting = liftable.iter().filter(|rule| !is_in_flags(rule)).cloned().collect();
        let rules = flags.over(inherited);
        if rules.frozen && rules.branch.is_none() {
            return Err(error!(InvalidInput, "only a branch can be frozen").hint("give --branch NAME too"));
        }
        let command = match &preset {
            Some(preset) => preset.command(&options.command, machine),
            None => options.command.clone(),
        };
        Ok(Policy {
            command,
            agent: agent_name(rules.agent.as_deref().or(options.preset.as_deref()).unwrap_or(DEFAULT_AGENT))?,
            rules,
            saved: Grants::default(),
            own_rules,
            acp: options.acp,
            detach: options.detach.clone(),
            preset: preset.map(|preset| preset.settings),
            preset_patterns,
            missing_dirs,
            liftable,
            worth_lifting,
            flags: options.rules.clone(),
            secrets: RunSecrets::default(),
        })
    }
}

fn patterns(rules: &Rules) -> Vec<String> {
    rules.hide.iter().chain(&rules.read_only).chain(rules.inspected()).cloned().collect()
}

/// The absolute path of a value of `--lift`, unless that has wildcards. It need not exist, and a link stands for itself.
pub(crate) fn lifted_file(rule: &str, machine: &Machine) -> Option<String> {
    if is_pattern(rule) {
        return None;
    }
    let typed = machine.absolute(rule.as_ref()).ok()?;
    let (dir, real) = typed.ancestors().skip(1).find_map(|dir| Some((dir, machine.canonical(dir)?)))?;
    let path: PathBuf = real.components().chain(typed.strip_prefix(dir).ok()?.components()).collect();
    path.into_os_string().into_string().ok()
}

/// A value of `--lift` as a daemon takes it, and as it is saved: a file gets its absolute path.
pub fn resolve_lift(rule: &str) -> String {
    lifted_file(rule, &Machine::of_process()).unwrap_or_else(|| rule.to_owned())
}
