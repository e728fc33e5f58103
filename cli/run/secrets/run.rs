//! Adds the secrets and masked files of a run to its policy.

use std::path::{Path, PathBuf};

use nexus::Fs;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::confine::secrets::{HostEnvironment, SecretSource, shell_words};
use nexus_remote::ConnectOptions;
use nexus_sandbox::is_system_path;
use nexus_services::api::SecretRules;
use nexus_services::escape_pattern;
use nexus_services::secrets::dotenv;

use super::forges;
use super::project::{DotenvFile, ProjectFiles, ServerFiles};
use crate::plan::Inputs;
use crate::rules::secrets::{NamedSource, SecretArgs, SecretFlag};
use crate::rules::{GIT_RULE, HostRule, Variable};

/// Returns warnings. It runs no source's command.
pub(crate) fn add_to_policy(inputs: &mut Inputs) -> CodedResult<Vec<String>> {
    let args = inputs.policy.rules.secrets.clone();
    let mut warnings = Vec::new();
    if args == SecretArgs::default() {
        return Ok(warnings);
    }
    let mut flags = args.parsed()?;
    for flag in flags.iter_mut().filter(|flag| flag.hosts.is_empty()) {
        flag.hosts.extend(inputs.host_of_secret(&flag.name)?);
    }
    if args.mask.is_empty() && !args.unmask.is_empty() && inputs.policy.preset.is_none() {
        return Err(error!(InvalidInput, "--unmask needs --mask FILE, or a preset"));
    }
    let project = open_project(inputs)?;
    let files = project.dotenv_files(&args, &flags)?;
    let rules = forges::rules(&flags, &args.allow_push, &project.remotes()?)?;
    for flag in &flags {
        let source = source_of(flag, &files, &project, inputs)
            .with_context(|| format!("cannot read the secret {}", flag.name))?;
        for typed in source.files() {
            let path = inputs.machine.resolve(typed)?.path;
            // The start checks that the sandbox does not show the others.
            if project.server.is_none()
                && path.starts_with(inputs.site.top())
                && !files.iter().any(|file| file.path == path)
            {
                project.check_can_hide(&path).with_context(|| format!("cannot hide {}", printable(&path)))?;
                hide(inputs, &path);
            }
        }
        inputs.policy.secrets.sources.insert(flag.name.clone(), source);
    }

    let passed = inputs.variables(Default::default());
    for one in files.iter().flat_map(|file| &file.assignments) {
        if dotenv::is_unmasked(&one.name, &args.unmask) {
            inputs.policy.secrets.unmasked.push(one.clone());
        } else if one.value.len() >= SecretRules::MIN_VALUE_BYTES
            && !rules.hosts.contains_key(&one.name)
            && passed.values().any(|value| *value == *one.value)
        {
            let name = &one.name;
            warnings.push(format!(
                "{name} is masked, but the command gets its value as a variable: give --secret {name}@HOST"
            ));
        }
    }

    for file in files {
        check_can_mask(inputs, &file.path).with_context(|| format!("cannot mask {}", printable(&file.path)))?;
        hide(inputs, &file.path);
        inputs.policy.secrets.masked.push(file.path);
        warnings.extend(file.warnings);
    }
    // The last value of a variable counts.
    for SecretFlag { name, .. } in &flags {
        inputs.policy.rules.env.push(Variable { value: Some(SecretRules::stand_in(name)), name: name.clone() });
    }

    if forges::depend_on_remotes(&rules, &flags)? {
        if inputs.policy.rules.lift.iter().any(|rule| rule == GIT_RULE) {
            warnings.push("protect-git is lifted, so the command can change the remote that limits later runs".into());
        } else {
            inputs.policy.rules.protect_git = true;
        }
    }
    allow_hosts(inputs, &rules)?;
    inputs.policy.secrets.rules = rules;
    Ok(warnings)
}

fn open_project(inputs: &Inputs) -> CodedResult<ProjectFiles> {
    let mut dir = inputs.directory().unwrap_or_else(|| inputs.site.project_or_top().to_owned());
    let mut server = None;
    if let Some(remote) = inputs.site.remote() {
        let workspace = remote.options.workspace.clone();
        let options = ConnectOptions { read_only: true, workspace, ..ConnectOptions::default() };
        server = Some(ServerFiles { fs: Fs::connect_to(&remote.endpoint, &options)?, top: remote.top.clone() });
    } else if inputs.machine.is_file(&dir) {
        dir.pop();
    }
    Ok(ProjectFiles { dir, server, environment: HostEnvironment::without(|path| is_writable(inputs, path)) })
}

/// Whether the command can change a path of this machine, which need not exist, or where it leads.
pub(crate) fn is_writable(inputs: &Inputs, path: &Path) -> bool {
    let Inputs { policy, site, machine, .. } = inputs;
    let Some(found) = machine.resolve(path).ok().or_else(|| machine.resolve_parents(path)) else { return false };
    let mut dirs = machine.all_canonical(&policy.rules.write);
    if site.remote().is_none() {
        dirs.push(site.top().to_owned());
    }
    let mut steps = found.links.iter().map(|(link, _)| link).chain([&found.path]);
    steps.any(|step| dirs.iter().any(|dir| step.starts_with(dir)))
}

fn source_of(
    flag: &SecretFlag,
    files: &[DotenvFile],
    project: &ProjectFiles,
    inputs: &Inputs,
) -> CodedResult<SecretSource> {
    let machine = &inputs.machine;
    let variable = match &flag.source {
        Some(NamedSource::File(path)) => return Ok(SecretSource::File(machine.absolute(path)?)),
        Some(NamedSource::Command(line)) => {
            let words = shell_words(line).map(|word| machine.expand_pattern(word).unwrap_or_else(|| word.to_owned()));
            let mut files: Vec<_> = words.map(PathBuf::from).filter(|path| path.is_absolute()).collect();
            // A program on PATH may be a link into the project, as after `npm link`.
            let programs: Vec<_> =
                shell_words(line).filter_map(|word| project.environment.find_program(word)).collect();
            if let Some(path) = files.iter().chain(&programs).find(|path| is_writable(inputs, path)) {
                return Err(error!(InvalidInput, "its command uses {}, which the run can change", printable(path)));
            }
            let is_program = |path: &Path| machine.host.stat(path).is_some_and(|stat| stat.mode & 0o111 != 0);
            files.retain(|path| machine.is_file(path) && !(is_program(path) && is_system_path(path)));
            return Ok(SecretSource::Command { line: line.clone(), files, environment: project.environment.clone() });
        }
        Some(NamedSource::Variable(variable)) => variable,
        None => &flag.name,
    };
    // The environment comes first, as it does for dotenv's loaders.
    if let Some(value) = machine.variable(variable).filter(|value| !value.is_empty()) {
        return Ok(SecretSource::Fixed(value.to_string_lossy().into_owned()));
    }
    if flag.source.is_none() {
        for file in files.iter().rev() {
            let Some(found) = file.assignments.iter().rfind(|one| one.name == flag.name) else { continue };
            if project.server.is_some() {
                let value = found.certain_value().map_err(|problem| error!(InvalidInput, "{problem}"))?;
                return Ok(SecretSource::Fixed(value.to_owned()));
            }
            return Ok(SecretSource::Dotenv(file.path.clone()));
        }
    }
    Err(error!(NotFound, "the variable {variable} is not set")
        .hint("export it, --mask a dotenv file that has it, or add =file:PATH or =command:LINE"))
}

fn check_can_mask(inputs: &Inputs, path: &Path) -> CodedResult<()> {
    if !path.starts_with(inputs.site.top()) {
        return Err(
            error!(InvalidInput, "it is outside the project").hint("--secret NAME@HOST=file:PATH reads a key from it")
        );
    }
    if inputs.machine.all_canonical(&inputs.policy.rules.plain).iter().any(|plain| path.starts_with(plain)) {
        return Err(error!(InvalidInput, "--plain shows it as it is"));
    }
    Ok(())
}

/// Hides a file of the view as `--hide` does.
fn hide(inputs: &mut Inputs, path: &Path) {
    inputs.policy.rules.hide.push(escape_pattern(path));
    inputs.policy.flags.hide.push(escape_pattern(path));
    inputs.policy.secrets.hidden.push(path.to_owned());
}

fn allow_hosts(inputs: &mut Inputs, secrets: &SecretRules) -> CodedResult<()> {
    let rules = &mut inputs.policy.rules;
    if secrets.hosts.is_empty() {
        return Ok(());
    }
    if rules.open_network || rules.containment.no_network {
        return Err(error!(InvalidInput, "--secret works through network rules")
            .hint("leave out --open-network and --no-network, and give --allow-host for any other host"));
    }
    // A first rule of the run's own would take away the other hosts of its agent.
    if rules.containment.takes_further_hosts() || inputs.answers.inherited.iter().all(|one| one.network.is_none()) {
        rules.containment.allow_host.extend(forges::host_rules(secrets).map(HostRule));
    }
    Ok(())
}
