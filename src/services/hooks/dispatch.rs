//! Answers the requests about hooks, and applies guards to the volume's owner and to restores.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::Services;
use crate::api::hooks::{HandlerSpec, HookEvent, HookRequest, HookResponse, HookSpec, MergedPath, Phase, TestEvent};
use crate::api::{Action, Bundle, RawPath, RightsSpec};
use crate::auth::users;
use crate::error::{Error, Result, invalid};
use crate::hooks::{Entry, Handler, Hook, HookEngine, Rule, Webhook, describe};
use crate::host::MountMap;
use crate::pattern::PathPattern;
use crate::principal::{Caller, Principal, checked_name};
use crate::tasks::{Confinement, Identity, Program};

const MAX_PRINCIPALS: usize = 64;

/// The default and the longest timeout of a phase, in seconds. A program waits for the guard of a file operation.
fn timeouts(phase: Phase) -> (u64, u64) {
    match phase {
        Phase::PreMerge => (30 * 60, 24 * 3600),
        _ if phase.is_guard() => (10, 5 * 60),
        _ => (60, 24 * 3600),
    }
}

pub(super) fn answer(
    services: &Services,
    caller: &Caller,
    request: &HookRequest,
    mounts: &MountMap,
) -> Result<HookResponse> {
    let identity = Identity::of(&mut services.db.read()?, &caller.identity()?)?;
    let owner = (!caller.is_admin()).then_some(&identity);
    match request {
        HookRequest::Add { spec } => add_hook(services, caller, spec, identity, mounts),
        HookRequest::List => services.hooks.list(owner, mounts).map(HookResponse::Hooks),
        HookRequest::Remove { name } => services.hooks.remove(name, owner).map(|()| HookResponse::Done),
        HookRequest::Adopt { name } => services.hooks.adopt(name, &identity).map(|()| HookResponse::Done),
        HookRequest::Test { name, event } => {
            let make_up = |entry: &Entry| test_event(services, caller, entry, event, mounts);
            services.hooks.test(name, owner, &make_up).map(HookResponse::Tested)
        }
    }
}

fn add_hook(
    services: &Services,
    caller: &Caller,
    spec: &HookSpec,
    added_by: Identity,
    mounts: &MountMap,
) -> Result<HookResponse> {
    let (name, phase) = (checked_name("hook", &spec.name)?.to_owned(), spec.phase);
    let (default, longest) = timeouts(phase);
    let timeout_sec = spec.timeout_sec.unwrap_or(default);
    if !(1..=longest).contains(&timeout_sec) {
        return Err(invalid!("the timeout of a {phase} hook is 1 to {longest} seconds"));
    }
    if spec.principals.len() > MAX_PRINCIPALS {
        return Err(invalid!("a hook names at most {MAX_PRINCIPALS} principals"));
    }
    let pattern = PathPattern::new(&spec.pattern, &services.tree, mounts)?;
    let base = pattern.matcher(&services.tree)?.ok_or(nexus_kernel::Error::Stale)?.base;
    if !caller.is_admin() && !services.hooks.may_share(&caller.identity()?, &base)? {
        return Err(Error::Denied("a hook needs the right to share its path and everything below it".into()));
    }
    let principals = spec.principals.iter().map(|text| filtered(services, text)).collect::<Result<_>>()?;
    let (mut script, mut secret) = (Bundle::default(), None);
    let handler = match &spec.handler {
        HandlerSpec::Rule { .. } if !phase.is_guard() => {
            return Err(
                invalid!("a rule can only veto, which a {phase} hook cannot").hint("give a command or a webhook")
            );
        }
        HandlerSpec::Rule { text } => Handler::Rule(Rule::new(text)?),
        HandlerSpec::Command { command, rights } => {
            let program;
            (program, script) = Program::new(command)?;
            Handler::Command { program, rights: hook_rights(services, caller, rights, phase, &base, mounts)? }
        }
        HandlerSpec::Webhook { url, secret: given } => {
            let webhook;
            (webhook, secret) = Webhook::new(url, given.as_ref().map(|given| &*given.0))?;
            Handler::Webhook(webhook)
        }
    };
    let (point, dir) = mounts.mount_of(&base).cloned().unwrap_or_else(|| ("/".into(), "/".into()));
    let hook = Hook {
        name,
        id: services.parts.clock().now_ns(),
        phase,
        pattern,
        principals,
        priority: spec.priority,
        timeout: Duration::from_secs(timeout_sec),
        handler,
        added_by,
        is_left_by_admin: false,
        shown_base: mounts.show(&base),
        mount: (RawPath(point), RawPath(dir)),
        local: Arc::default(),
    };
    Ok(HookResponse::Added { hook: Box::new(services.hooks.add(&hook, &script, mounts)?), secret, mounts: Vec::new() })
}

/// Parses a principal of a filter. An agent need not exist yet, since its first run registers it.
fn filtered(services: &Services, text: &str) -> Result<String> {
    let principal = services.principal(text)?;
    if let Principal::User(name) = &principal {
        users::require(&mut services.db.read()?, name)?;
    }
    Ok(principal.to_string())
}

/// A command starts in the innermost directory that exists around the hook's matches, and may read that.
fn hook_rights(
    services: &Services,
    caller: &Caller,
    given: &RightsSpec,
    phase: Phase,
    base: &Path,
    mounts: &MountMap,
) -> Result<Confinement> {
    if Phase::FILE_GUARDS.contains(&phase) && !given.scope.write.is_empty() {
        return Err(invalid!("the command of a {phase} hook cannot write").hint("give --read instead of --write"));
    }
    let has_paths = !(given.scope.read.is_empty() && given.scope.write.is_empty());
    if phase == Phase::PreMerge && (has_paths || given.agent.is_some()) {
        return Err(invalid!("a {phase} command has the rights of the branch's agent")
            .hint("leave out --agent, --read and --write"));
    }
    let is_dir = |path: &&Path| services.tree.resolve(path).is_ok_and(|attr| attr.inode.is_dir());
    let dir = base.ancestors().find(is_dir).unwrap_or(Path::new("/"));
    let mut spec = RightsSpec { dir: Some(mounts.show(dir)), ..given.clone() };
    let paths = given.scope.read.iter().chain(&given.scope.write).map(|path| mounts.to_volume(&path.0));
    let paths = paths.collect::<Result<Vec<PathBuf>>>()?;
    if !paths.is_empty() && !paths.iter().any(|path| dir.starts_with(path)) {
        spec.scope.read.push(mounts.show(dir));
    }
    super::tasks::confinement(services, caller, &spec, Some((Action::Read, dir)), mounts)
}

fn test_event(
    services: &Services,
    caller: &Caller,
    entry: &Entry,
    given: &TestEvent,
    mounts: &MountMap,
) -> Result<HookEvent> {
    let rooted = |path: &Option<RawPath>| path.as_ref().map(|path| mounts.to_volume(&path.0)).transpose();
    let (phase, path) = (entry.hook.phase, rooted(&given.path)?.unwrap_or_else(|| entry.matcher.base.clone()));
    let principal = given.principal.as_deref().map_or_else(|| caller.identity(), |text| services.principal(text))?;
    let usual = match phase {
        Phase::PreOpen | Phase::PostOpen => "open",
        Phase::PreCreate | Phase::PostCreate => "create",
        Phase::PreDelete | Phase::PostDelete => "unlink",
        Phase::PreRename | Phase::PostRename => "rename",
        Phase::PreSetattr | Phase::PostSetattr => "setattr",
        Phase::Closed => "close",
        Phase::PreMerge | Phase::PostMerge => "merge",
    };
    let modified = MergedPath { status: "modified".to_owned(), path: RawPath(path.clone()), old_path: None };
    let event = HookEvent {
        target: rooted(&given.target)?.map(RawPath),
        read: usual == "open",
        write: given.write,
        changes: Vec::from_iter((usual == "merge").then_some(modified)),
        test: true,
        ..HookEvent::new(phase, given.op.as_deref().unwrap_or(usual), &principal.to_string(), &path)
    };
    let viewpoint = services.viewpoint(caller)?;
    let file = viewpoint.resolve(&path, mounts).ok();
    Ok(match file.filter(|file| viewpoint.rights(file.node).is_ok_and(|rights| rights.read)) {
        Some(file) => describe(event, &file.inode),
        None => event,
    })
}
