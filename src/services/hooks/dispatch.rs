//! Answers the requests about hooks.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::{Entry, Handler, Hook, Hooks, NAME, Rule, Webhook, describe, observers, store};
use crate::api::hooks::{
    HandlerSpec, HookEvent, HookRequest, HookResponse, HookSpec, MergedPath, Phase, TestEvent, TestResult,
};
use crate::api::{Action, Bundle, RawPath, Request, Response, RightsSpec};
use crate::auth::users;
use crate::error::{Error, Result, invalid, refused};
use crate::parts::{Call, Dispatch, Route};
use crate::pattern::PathPattern;
use crate::principal::{Principal, checked_name};
use crate::tasks::{Confinement, Identity, Program, confinement};

const MAX_PRINCIPALS: usize = 64;

/// The default and the longest timeout of a phase, in seconds. A program waits for the guard of a file operation.
fn timeouts(phase: Phase) -> (u64, u64) {
    match phase {
        Phase::PreMerge => (30 * 60, 24 * 3600),
        _ if phase.is_guard() => (10, 5 * 60),
        _ => (60, 24 * 3600),
    }
}

impl Dispatch for Hooks {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let Request::Hooks { ask } = request else { return None };
        let answer = move || answer(self, call, ask).map(Box::new).map(Response::Hooks);
        Some(Route::new(ask.describe().1, answer).needs(NAME))
    }
}

fn answer(hooks: &Hooks, call: Call<'_>, request: &HookRequest) -> Result<HookResponse> {
    let identity = call.identity()?;
    let owner = (!call.caller.is_admin()).then_some(&identity);
    match request {
        HookRequest::Add { spec } => add_hook(hooks, call, spec, identity),
        HookRequest::List => {
            let all = store::all(&mut hooks.parts.db.read()?)?;
            let own = all.iter().filter(|hook| hook.belongs_to(owner));
            own.map(|hook| hooks.describe(hook, call.mounts)).collect::<Result<_>>().map(HookResponse::Hooks)
        }
        HookRequest::Remove { name } => hooks.parts.revision.change(|sql| {
            let hook = store::require(sql, name, owner)?;
            store::remove(sql, &hook)?;
            observers::removed(sql, &hook).map(|()| HookResponse::Done)
        }),
        HookRequest::Adopt { name } => hooks.adopt(name, &identity).map(|()| HookResponse::Done),
        HookRequest::Test { name, event } => {
            let (hook, table) = (store::require(&mut hooks.parts.db.read()?, name, owner)?, hooks.table()?);
            let Some(entry) = table.of(hook.phase).iter().find(|entry| entry.hook.id == hook.id) else {
                return Err(refused!(InvalidState, "this node does not show the zone of hook {name:?}"));
            };
            let event = test_event(call, entry, event)?;
            let reason = hooks.invoke(&entry.hook, &event, None, &|| true).err().map(|veto| veto.0);
            let matches = entry.concerns(&event);
            Ok(HookResponse::Tested(TestResult { phase: hook.phase, allowed: reason.is_none(), reason, matches }))
        }
    }
}

/// The hook is in effect on this node when this returns.
fn add_hook(hooks: &Hooks, call: Call<'_>, spec: &HookSpec, added_by: Identity) -> Result<HookResponse> {
    let (name, phase) = (checked_name("hook", &spec.name)?.to_owned(), spec.phase);
    let (default, longest) = timeouts(phase);
    let timeout_sec = spec.timeout_sec.unwrap_or(default);
    if !(1..=longest).contains(&timeout_sec) {
        return Err(invalid!("the timeout of a {phase} hook is 1 to {longest} seconds"));
    }
    if spec.principals.len() > MAX_PRINCIPALS {
        return Err(invalid!("a hook names at most {MAX_PRINCIPALS} principals"));
    }
    let pattern = PathPattern::new(&spec.pattern, &call.parts.tree, call.mounts)?;
    let base = pattern.matcher(&call.parts.tree)?.ok_or(nexus_kernel::Error::Stale)?.base;
    if !call.caller.is_admin() && !hooks.may_share(&call.caller.identity()?, &base)? {
        return Err(Error::Denied("a hook needs the right to share its path and everything below it".into()));
    }
    let principals = spec.principals.iter().map(|text| filtered(call, text)).collect::<Result<_>>()?;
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
            Handler::Command { program, rights: hook_rights(call, rights, phase, &base)? }
        }
        HandlerSpec::Webhook { url, secret: given } => {
            let webhook;
            (webhook, secret) = Webhook::new(url, given.as_ref().map(|given| &*given.0))?;
            Handler::Webhook(webhook)
        }
    };
    let (point, dir) = call.mounts.mount_of(&base).cloned().unwrap_or_else(|| ("/".into(), "/".into()));
    let hook = Hook {
        name,
        id: call.parts.clock().now_ns(),
        phase,
        pattern,
        principals,
        priority: spec.priority,
        timeout: Duration::from_secs(timeout_sec),
        handler,
        added_by,
        is_left_by_admin: false,
        shown_base: call.mounts.show(&base),
        mount: (RawPath(point), RawPath(dir)),
        local: Arc::default(),
    };
    // An observer must not get the events that are still in the spool.
    if !phase.is_guard() {
        hooks.parts.log.copy()?;
    }
    hooks.parts.revision.change(|sql| store::add(sql, &hook, &script).and_then(|()| observers::added(sql, &hook)))?;
    Ok(HookResponse::Added { hook: Box::new(hooks.describe(&hook, call.mounts)?), secret, mounts: Vec::new() })
}

/// Parses a principal of a filter. An agent need not exist yet, since its first run registers it.
fn filtered(call: Call<'_>, text: &str) -> Result<String> {
    let principal = call.parts.principal(text)?;
    if let Principal::User(name) = &principal {
        users::require(&mut call.parts.db.read()?, name)?;
    }
    Ok(principal.to_string())
}

/// A command starts in the innermost directory that exists around the hook's matches, and may read that.
fn hook_rights(call: Call<'_>, given: &RightsSpec, phase: Phase, base: &Path) -> Result<Confinement> {
    if Phase::FILE_GUARDS.contains(&phase) && !given.scope.write.is_empty() {
        return Err(invalid!("the command of a {phase} hook cannot write").hint("give --read instead of --write"));
    }
    let has_paths = !(given.scope.read.is_empty() && given.scope.write.is_empty());
    if phase == Phase::PreMerge && (has_paths || given.agent.is_some()) {
        return Err(invalid!("a {phase} command has the rights of the branch's agent")
            .hint("leave out --agent, --read and --write"));
    }
    let is_dir = |path: &&Path| call.parts.tree.resolve(path).is_ok_and(|attr| attr.inode.is_dir());
    let dir = base.ancestors().find(is_dir).unwrap_or(Path::new("/"));
    let mut spec = RightsSpec { dir: Some(call.mounts.show(dir)), ..given.clone() };
    let paths = given.scope.read.iter().chain(&given.scope.write).map(|path| call.mounts.to_volume(&path.0));
    let paths = paths.collect::<Result<Vec<PathBuf>>>()?;
    if !paths.is_empty() && !paths.iter().any(|path| dir.starts_with(path)) {
        spec.scope.read.push(call.mounts.show(dir));
    }
    confinement(call, &spec, Some((Action::Read, dir)))
}

fn test_event(call: Call<'_>, entry: &Entry, given: &TestEvent) -> Result<HookEvent> {
    let rooted = |path: &Option<RawPath>| path.as_ref().map(|path| call.mounts.to_volume(&path.0)).transpose();
    let (phase, path) = (entry.hook.phase, rooted(&given.path)?.unwrap_or_else(|| entry.matcher.base.clone()));
    let principal =
        given.principal.as_deref().map_or_else(|| call.caller.identity(), |text| call.parts.principal(text))?;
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
    let viewpoint = call.viewpoint()?;
    let file = viewpoint.resolve(&path, call.mounts).ok();
    Ok(match file.filter(|file| viewpoint.rights(file.node).is_ok_and(|rights| rights.read)) {
        Some(file) => describe(event, &file.inode),
        None => event,
    })
}
