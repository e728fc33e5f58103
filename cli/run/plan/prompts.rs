//! Decides how a run learns of its agent's prompts, and adds the preset's hook to the agent's settings.

use std::path::Path;

use nexus_errors::{CodedResult, error};
use nexus_sandbox::{Bind, FileCopy};
use serde_json::{Value, json};

use super::Plan;
use super::base_urls::strict_json;
use super::flags::{forms, is_within};
use crate::home::document;
use crate::machine::Machine;
use crate::policy::Policy;
use crate::preset::{PromptHook, Settings, absolute};
use crate::steps::hook;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum PromptSource {
    Hook,
    Acp,
}

/// The plan must have all its paths by now.
pub(super) fn add_to(plan: &mut Plan, policy: &Policy, machine: &Machine) {
    plan.acp_words = policy.preset.as_ref().map(Settings::acp_words).unwrap_or_default();
    // A hook as well would begin two steps at each prompt.
    if policy.detach.is_none() && plan.acp_words.needs_filter(&policy.command, policy.acp, &mut plan.warnings.0) {
        plan.prompts = Some(PromptSource::Acp);
        return;
    }
    let Some(settings) = &policy.preset else { return };
    let Some(hook) = &settings.prompt_hook else { return };
    if hook.event.is_empty() {
        return;
    }
    let starts_agent = policy.detach.is_none() && settings.is_own_program(&policy.command, machine);
    match add_hook(plan, hook, starts_agent, machine) {
        Ok(()) => {
            plan.prompts = Some(PromptSource::Hook);
            plan.expects_hook = starts_agent;
        }
        Err(error) => {
            plan.warnings.0.push(format!("the timeline will be split at pauses, and not at prompts: {error}"))
        }
    }
}

fn add_hook(plan: &mut Plan, hook: &PromptHook, starts_agent: bool, machine: &Machine) -> CodedResult<()> {
    let program = machine.program.clone().ok_or_else(|| error!(NotFound, "cannot find the running program"))?;
    let command = &mut plan.sandbox.command;
    // An agent takes the option once, so the user's own would replace this one or be replaced.
    if let Some(option) = &hook.option
        && starts_agent
        && !command.iter().any(|word| word.to_string_lossy().split('=').next() == Some(option))
    {
        let settings = json!({ "hooks": { &hook.event: [entry()] } });
        command.splice(1..1, [option.into(), settings.to_string().into()]);
    } else if let Some(file) = &hook.file {
        add_to_file(plan, &absolute(file, machine)?, &hook.event, machine)?;
    } else {
        return Err(error!(
            InvalidInput,
            "this command cannot take the hook as an option, and the preset names no file"
        ));
    }
    plan.sandbox.programs.push(Bind { source: program, target: hook::PATH.into() });
    Ok(())
}

fn entry() -> Value {
    json!({ "hooks": [{ "type": "command", "command": hook::PATH }] })
}

/// Only ever changes a copy that is not written back.
fn add_to_file(plan: &mut Plan, path: &Path, event: &str, machine: &Machine) -> CodedResult<()> {
    let sandbox = &mut plan.sandbox;
    let is_at_home = machine.home.as_ref().is_some_and(|home| path.starts_with(home));
    let mut real = machine.all_canonical(&sandbox.write);
    real.extend(sandbox.binds.iter().map(|bind| machine.canonical_or_same(&bind.target)));
    real.push(plan.site.top().to_owned());
    if is_at_home {
        real.extend(machine.all_canonical(sandbox.read.iter().chain(&sandbox.read_if_present)));
    }
    let hidden = machine.all_canonical(&sandbox.hide);
    if forms(path, machine).iter().any(|form| hidden.iter().any(|top| form.starts_with(top))) {
        return Err(error!(InvalidState, "the hook belongs in {}, which is hidden", path.display()));
    }
    let login = plan.home.as_mut().and_then(|home| home.logins.iter_mut().find(|login| login.path == path));
    let keeps_hooks = |keys: &Vec<String>| keys.iter().any(|key| key.starts_with("hooks"));
    let is_written_back = login.as_ref().is_some_and(|login| login.keys.as_ref().is_none_or(keeps_hooks));
    if is_written_back || is_within(path, &real, machine) {
        return Err(error!(InvalidState, "the hook belongs in a copy of {}, but the run gets yours", path.display()));
    }

    let original = match sandbox.copies.iter().rfind(|copy| copy.path == path) {
        Some(copy) => Some(copy.content.clone()),
        None if is_at_home || !machine.exists(path) => Some(Vec::new()),
        None => machine.host.read(path),
    };
    let Some(content) = original.and_then(|original| with_hook(path, &original, event)) else {
        return Err(error!(InvalidInput, "cannot read the settings in {}", path.display()));
    };
    if let Some(login) = login {
        login.with_hook = Some(content.clone());
    }
    let files = if is_at_home { &mut sandbox.copies } else { &mut sandbox.added_files };
    files.retain(|copy| copy.path != path);
    files.push(FileCopy { path: path.to_owned(), content });
    Ok(())
}

/// Puts the hook before the file's own, so that a step includes what those change if they run in order.
fn with_hook(path: &Path, original: &[u8], event: &str) -> Option<Vec<u8>> {
    let mut text = nexus::config::input::decode(original).ok()?;
    if !document::is_toml(path) {
        text = strict_json(&text);
    }
    let mut settings = document::parse(path, text.as_bytes())?;
    let hooks = settings.as_object_mut()?.entry("hooks").or_insert(json!({}));
    let entries = hooks.as_object_mut()?.entry(event).or_insert(json!([])).as_array_mut()?;
    if !entries.contains(&entry()) {
        entries.insert(0, entry());
    }
    document::encode(path, &settings)
}
