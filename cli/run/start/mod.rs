//! Carries out a plan: starts the sandbox, follows it, and says how it has ended.

mod advisor;
mod automounts;
mod home;
mod hosts;
mod identity;
mod layers;
mod logins;
mod missing;
mod pauses;
mod plain_builds;
mod prompts;
mod renewal;
mod served;
mod servers;
mod session;
pub mod summary;
mod tokens;

use std::sync::Arc;

use nexus_client::notice::{shell_word, warn};
use nexus_control::calls;
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_mount::confine::secrets;
use nexus_sandbox::{Error, Monitor};
use parking_lot::Mutex;

use self::advisor::Advisor;
use self::home::OpenHome;
use self::missing::Hints;
use self::plain_builds::AskDaemon;
use self::prompts::Prompts;
use self::session::Session;
use crate::detached::Keeper;
use crate::located::Located;
use crate::machine::Machine;
use crate::manifest::read_manifest;
use crate::plan::{PlainBuilds, Plan, PlannedContext};
use crate::policy::Options;
use crate::prepare::{Purpose, check_rules, prepare};
use crate::secrets::ProjectFiles;
use crate::status::Status;

/// The exit status if `run` itself fails. This and the next two are those of env(1).
pub const FAILED: u8 = 125;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// Who waits for a run.
#[derive(Clone, Copy)]
pub enum Audience<'a> {
    /// Gets a summary.
    Person,
    /// Gets only warnings.
    Program,
    /// The background process of a detached sandbox.
    Keeper(&'a Keeper),
}

pub struct Outcome {
    /// The command's exit status.
    pub status: Result<u8, NotStarted>,
    /// The run, if it has got a number.
    pub run: Option<Located>,
}

/// Why a sandbox did not start its command.
pub struct NotStarted {
    pub error: CodedError,
    /// The exit status that stands for it.
    pub status: u8,
}

impl NotStarted {
    /// Adds a hint for a command that is no program, unless there is a better one.
    fn or_hint(mut self, hint: Option<String>) -> NotStarted {
        if let Some(hint) = hint
            && self.status != FAILED
            && self.error.next_step().is_none()
        {
            self.error = self.error.hint(hint);
        }
        self
    }
}

impl From<Error> for NotStarted {
    fn from(error: Error) -> NotStarted {
        let status = match error {
            Error::NotFound(_) => NOT_FOUND,
            Error::Exec { .. } => NOT_EXECUTABLE,
            Error::Confine(_) | Error::Path { .. } | Error::Serve(_) => FAILED,
        };
        let mut coded = error!(CommandFailed, "{error}");
        if let Error::NotFound(program) = &error {
            let on_host = Machine::of_process().installation(program.as_ref());
            let flags: String = on_host.iter().map(|path| format!(" --read {}", shell_word(path))).collect();
            if !flags.is_empty() {
                coded = coded.hint(format!("give `run`{flags}"));
            }
        }
        NotStarted { error: coded, status }
    }
}

/// Runs a command to its end. The process must have a single thread, because the sandbox forks and takes over signals.
pub fn run(options: &Options, audience: Audience<'_>) -> CodedResult<Outcome> {
    let mut plan = prepare(options, Purpose::Start)?;
    let dir = plan.site.project_or_top().to_owned();
    let project = plan.host_environment.take().map(|environment| ProjectFiles { dir, server: None, environment });
    let mut about_home = None;
    if let (Some(home), Some(project)) = (&plan.home, &project) {
        about_home = identity::check(&home.store, project)
            .with_context(|| format!("cannot prepare the home directory in {}", home.store.dir.display()))?;
    }
    if let Some(line) = &about_home {
        // At once, since the start may still fail.
        warn(line);
    }
    // The first plan has the answers of a home that was set aside.
    if automounts::mount_for(&plan.sandbox) || about_home.is_some() {
        plan = prepare(options, Purpose::Start)?;
    }
    plan.warnings.0.extend(automounts::warning(&plan.sandbox));
    if plan.sandbox.command.is_empty() && options.detach.is_none() {
        return Err(error!(InvalidInput, "the preset has no command").hint("give one after --"));
    }
    let mut prompts = Prompts::new(&mut plan)?;
    let home = plan.home.take().map(|home| OpenHome::open(home, &mut plan.sandbox)).transpose()?;
    // The daemon's check and the manifest may name these paths.
    for creation in &plan.creations {
        creation.carry_out()?;
        // The run goes on without an optional one that has failed.
        if !creation.path.exists() {
            plan.run.scope.read.retain(|path| path.0 != creation.path);
            plan.sandbox.binds.retain(|bind| bind.target != creation.path);
        }
    }
    check_rules(&mut plan);
    let _lock = layers::claim(&plan.layers, &mut plan.sandbox.overlays, &mut plan.warnings.0)?;
    plan.warnings.0.extend(warning_about_daemon(&plan));
    tokens::equip(&mut plan, project.as_ref())?;
    for one in &plan.secrets.unmasked {
        secrets::check_lacks_values(
            &plan.sandbox,
            format!("{}, which --unmask shows", one.name),
            one.value.as_bytes(),
        )?;
    }
    if let Some(PlannedContext { manifest, reader, dir }) = plan.context.take() {
        let call = calls::resolve_context(read_manifest(&manifest)?, reader, None, Default::default());
        secrets::add_bundle(&mut plan.sandbox, dir, plan.site.volume().call(call)?)?;
    }
    // Each request to a server has had threads, so this comes after the last one.
    if plan.site.remote().is_some() {
        served::await_single_thread()?;
    }
    if let Audience::Keeper(keeper) = audience {
        plan.sandbox.detached = Some(keeper.listen()?);
        keeper.acp_words.lock().clone_from(&plan.acp_words);
    }
    let is_watched = matches!(audience, Audience::Person);
    if is_watched || plan.prompts.is_some() {
        prompts.hints = Mutex::new(Hints::new(&mut plan, &Machine::of_process()));
    }
    let status = Status::new(&plan.run, &plan.sandbox, &plan.containment);
    let mut advisor = Advisor::new(status, plan.liftable.clone(), is_watched);
    advisor.remember(about_home);
    Ok(supervise(plan, home.map(Mutex::new), prompts, advisor, audience))
}

/// The daemon of tracked directories serves all the user's runs, and may have stayed in the unit of the first.
fn warning_about_daemon(plan: &Plan) -> Option<String> {
    if !plan.site.is_tracked() {
        return None;
    }
    let daemon = nexus::data_dir::DataDir::holder(plan.site.volume().data.as_deref()?).ok()??;
    nexus_sandbox::warning_about_unit(daemon.pid?)
}

fn supervise(
    plan: Plan,
    home: Option<Mutex<OpenHome>>,
    mut prompts: Prompts,
    advisor: Advisor,
    audience: Audience<'_>,
) -> Outcome {
    let Plan { site, run, mut sandbox, warnings, quota_bytes, prompt_hint, liftable, plain_builds, .. } = plan;
    let suggests_plain_builds = matches!(plain_builds, PlainBuilds::Possible);
    let mut builds = None;
    if let PlainBuilds::On { excluded } = plain_builds {
        let asker = Arc::new(AskDaemon::new(site.volume().clone(), excluded));
        sandbox.build_directories = Some(asker.clone());
        builds = Some(asker);
    }
    let keeper = if let Audience::Keeper(keeper) = audience { Some(keeper) } else { None };
    let session = Session::new(&site, run, advisor, keeper);
    // The run starts only once the sandbox stands, so that a refusal leaves no snapshot or branch, and fences nobody.
    let mut refusal = None;
    let serve = |device| {
        let restored = home.as_ref().map_or(Ok(()), |home| home.lock().restore());
        let started = restored.and_then(|()| session.start(warnings, quota_bytes, device));
        if let (Some(builds), Some(number)) = (&builds, session.number()) {
            builds.number.get_or_init(|| number);
        }
        let Err(error) = started else { return Ok(()) };
        // The sandbox passes on only the text, without the code.
        refusal = Some(error.clone());
        Err(error.to_string())
    };
    let interceptor = sandbox.interceptor.as_deref();
    prompts.interceptor.clone_from(&sandbox.interceptor);
    let mut printed = Vec::new();
    let mut builds_at_start = builds.as_ref();
    let mut watch = |monitor: &Monitor| {
        let about_builds = builds_at_start.take().map(|builds| builds.take_notices()).unwrap_or_default();
        for notice in about_builds.into_iter().chain(monitor.take_notices()) {
            session.warn(notice.clone());
            printed.push(notice);
        }
        if let Some(home) = &home {
            home.lock().follow(monitor, interceptor);
        }
        session.watch(monitor);
    };
    let result = sandbox.run(serve, &mut watch, &mut |monitor, ended| prompts.serve(&site, &session, monitor, ended));
    // Before any output, which fails if the terminal has been closed.
    let mut notices = home.map(|home| home.into_inner().close()).unwrap_or_default();
    notices.extend(builds.iter().flat_map(|builds| builds.take_notices()));

    let run = session.number().map(|number| Located { volume: site.volume().clone(), number });
    let wants_summary = result.is_ok() && matches!(audience, Audience::Person);
    let mut hints = Vec::new();
    if wants_summary {
        hints = prompts.hints.get_mut().at_exit(&session.contacted(), &Machine::of_process());
    }
    let has_kept_files = session.end(
        wants_summary,
        summary::Advice {
            liftable: Some(&liftable),
            remote_project: site.remote().map(|remote| &*remote.directory),
            suggests_plain_builds,
        },
    );
    let has_kept_editor = prompts.finish(run.as_ref(), &mut notices);
    for notice in &notices {
        warn(notice);
    }
    if let Some(keeper) = keeper {
        // Nobody has read what the keeper has printed so far.
        notices.extend(printed);
        // A keeper has nobody to report a failure to.
        let _ = keeper.finish(notices, has_kept_files);
    }
    if wants_summary && let Some(line) = layers::summary(&sandbox.overlays) {
        warn(&line);
    }
    for hint in &hints {
        warn(hint);
    }
    // A timeout or a signal does not suggest that something was missing.
    if wants_summary && hints.is_empty() && matches!(result, Ok(1..nexus_sandbox::TIMED_OUT)) {
        warn(summary::IF_SOMETHING_WAS_MISSING);
    }
    let status = match (result, refusal) {
        (Ok(0), _) if !has_kept_files || !has_kept_editor => Ok(FAILED),
        (Ok(status), _) => Ok(status),
        (Err(_), Some(error)) => Err(NotStarted { error, status: FAILED }),
        (Err(error), None) => Err(NotStarted::from(error).or_hint(prompt_hint)),
    };
    Outcome { status, run }
}
