//! [`Plan`]: all that a run will get and do, as data.
//!
//! Planning is a function of its [`Inputs`], and has no effect. `--explain` prints the result, and `start` carries it out.
//! For example, `run --preset shell --write /srv/out` in `~/app` is planned in these steps:
//!
//! 1. `repository` finds that `~/app` has its own `.git`, and needs nothing outside.
//! 2. `paths` gives `~/app` and the preset's patterns to the daemon's scope, and `/srv/out` to the sandbox.
//! 3. `home` adds the preset's files, and this project's caches, which the start has to create.
//! 4. `tools` adds the user's toolchains and settings, without their credentials.
//! 5. `references` adds the scripts that an agent's settings name, and `lasting` decides what stays of the home directory.
//! 6. `warnings` says that the changes in `/srv/out` cannot be undone.
//! 7. `prompts` adds the hook with which an agent's prompts begin steps.

mod additions;
mod base_urls;
mod flags;
mod git_link;
mod holding;
mod home;
mod lasting;
mod paths;
mod plain_builds;
mod project_names;
mod prompts;
mod references;
mod repository;
#[cfg(test)]
mod tests;
mod tools;
mod warnings;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_control::format::command_line;
use nexus_control::{NewRun, RawPath};
use nexus_errors::{CodedResult, error};
use nexus_mount::confine::contain;
use nexus_mount::confine::secrets::HostEnvironment;
use nexus_mount::mounting::FS_TYPE;
use nexus_sandbox::{FuseMount, Sandbox};
use nexus_services::api::context::Reader;
use nexus_services::api::{Containment, Launch, RightsSpec, Scope};

use self::additions::{Additions, in_place};
use self::flags::Flags;
pub(crate) use self::home::LoginFile;
use self::home::{Home, HomePlanner};
pub(crate) use self::lasting::LastingHome;
use self::lasting::LastingPlanner;
use self::paths::{Divided, Given};
pub use self::prompts::PromptSource;
use self::references::References;
pub(crate) use self::tools::{Withheld, is_in, is_shared_folder, secret_stores};
use self::warnings::Review;
use crate::baseline::Baseline;
use crate::creation::Creation;
use crate::machine::Machine;
use crate::policy::{Policy, RunSecrets};
use crate::rules::denials::Liftable;
use crate::rules::limit::SizeLimit;
use crate::rules::{Variable, Warnings};
use crate::saved::Grants;
use crate::site::{Answers, Site, remote};

const DEFAULT_KEEP_SEC: u64 = 7 * 24 * 3600;
const PLAIN_BUILDS: &str = "with --plain-builds, nothing in build directories is hidden, held, logged or undone";
const LOGS_READS: &str = "--no-read-log applies only to tracked directories, so this run's reads are logged";

pub struct Plan {
    pub site: Site,
    /// What the daemon is asked to start.
    pub run: NewRun,
    pub sandbox: Sandbox,
    /// The agent's network rules and limits, and the run's own.
    pub containment: Vec<Containment>,
    /// Those of the project's saved grants that the rules include.
    pub saved: Grants,
    pub secrets: RunSecrets,
    pub warnings: Warnings,
    /// How the run learns of prompts.
    pub prompts: Option<PromptSource>,
    /// The command is an agent that has been given the hook.
    pub(crate) expects_hook: bool,
    pub(crate) acp_words: crate::preset::AcpWords,
    pub(crate) quota_bytes: Option<u64>,
    /// The folder of the overlays' layers.
    pub(crate) layers: PathBuf,
    pub(crate) withheld: Vec<Withheld>,
    /// The variables of builds that do not pass, each with the reason.
    pub(crate) left_out: BTreeMap<String, &'static str>,
    /// For running git on the project. It is set under a preset, if the project is on this machine.
    pub(crate) host_environment: Option<HostEnvironment>,
    pub(crate) creations: Vec<Creation>,
    pub(crate) home: Option<LastingHome>,
    /// What to say if the command turns out to be no program.
    pub(crate) prompt_hint: Option<String>,
    /// The rules that the daemon compares with its files before the start, for further warnings.
    pub(crate) to_check: Option<RightsSpec>,
    pub(crate) context: Option<PlannedContext>,
    pub(crate) liftable: Liftable,
    pub(crate) plain_builds: PlainBuilds,
}

/// What becomes of a run's build directories.
pub(crate) enum PlainBuilds {
    /// They bypass the view, except at, above and below these paths.
    On {
        excluded: Vec<PathBuf>,
    },
    /// They would with `--plain-builds`.
    Possible,
    Off,
}

/// The manifest of `--context`.
pub(crate) struct PlannedContext {
    pub manifest: PathBuf,
    pub reader: Reader,
    /// Where the command sees the result.
    pub dir: PathBuf,
}

pub(crate) struct Inputs {
    pub policy: Policy,
    pub site: Site,
    pub answers: Answers,
    pub machine: Machine,
}

impl Inputs {
    /// Refuses rules that go by name where another spelling of the name reaches the same file.
    fn check_spellings(&self, scope: &Scope) -> CodedResult<()> {
        let has_rules = |scope: &Scope| scope.protects_git || !scope.hide.is_empty() || !scope.read_only.is_empty();
        let top = self.site.top();
        let is_guarded = has_rules(scope) || has_rules(&self.answers.registered);
        if !self.site.is_tracked() || !is_guarded || !self.machine.host.ignores_case(top) {
            return Ok(());
        }
        let problem = error!(
            Unsupported,
            "the file system of {} ignores case, so no file there can be hidden or protected: .Env would show .env",
            top.display()
        );
        Err(problem.hint(
            "move the project to a Linux file system (in WSL, below your home). Without a preset, --hide, --read-only and \
             --protect-git, a run is still confined and can be undone",
        ))
    }

    pub(crate) fn plan(mut self, mut baseline: Baseline) -> CodedResult<Plan> {
        let variables = self.variables(baseline.sandbox.env.clone());
        base_urls::allow(&mut self.policy, &variables, self.site.top(), &self.machine)?;
        let Inputs { policy, site, answers, machine } = &self;
        let rules = &policy.rules;

        // A repository's directory is sorted and protected like a path of the user's, so it is found first.
        let mut given = Given::new(rules, site, machine);
        let repository = repository::plan(&given, &self)?;
        given.read.extend(repository.read);
        given.write.extend(repository.write);
        let Divided { scope: typed_scope, host } = paths::divide(&given, rules, site, machine)?;
        let mut own_scope = paths::narrow(typed_scope.clone(), site, &policy.preset_patterns);
        *own_scope.holding = self.holding(&given)?;
        self.add_masks(&mut own_scope.holding)?;
        self.check_spellings(&own_scope)?;
        let plain = self.plain_paths()?;
        let (plain_builds, about_builds) = match (rules.plain_builds, self.excluded_from_plain_builds(&own_scope)) {
            (true, Ok(excluded)) => (PlainBuilds::On { excluded }, Some(PLAIN_BUILDS.to_owned())),
            (true, Err(obstacle)) => (PlainBuilds::Off, Some(format!("--plain-builds is off, because {obstacle}"))),
            (false, Ok(_)) => (PlainBuilds::Possible, None),
            (false, Err(_)) => (PlainBuilds::Off, None),
        };

        let mut env = self.variables(std::mem::take(&mut baseline.sandbox.env));
        let tools = tools::plan(&self, &host, &mut env, &mut baseline.sandbox)?;
        let flags = Flags::new(&policy.own_rules, &host, site.top(), machine);
        let mut home = match &policy.preset {
            Some(settings) => HomePlanner { settings, host: &host, flags: &flags, site, machine }.plan()?,
            None => Home::default(),
        };
        let mut scope = own_scope.clone();
        scope.read.extend(tools.mount_point_in_view.map(RawPath));
        scope.hide.extend(tools.hide_in_view);
        let context = self.context(&scope)?;
        if let Some(context) = &context {
            env.insert("NEXUS_CONTEXT".into(), context.dir.clone().into());
        }

        let mut sandbox = Sandbox {
            command: policy.command.clone(),
            env,
            working_dirs: self.working_dirs(&own_scope),
            read: host.read,
            write: host.write,
            fuse: Some(FuseMount {
                target: site.top().to_owned(),
                fs_type: FS_TYPE.to_owned(),
                source: site.source().to_owned(),
            }),
            is_nested: rules.nested,
            may_lack_landlock: baseline.sandbox.may_lack_landlock || rules.without_landlock,
            overlays: tools.overlays,
            read_only: tools.read_only,
            covered: tools.covered,
            ..baseline.sandbox
        };
        if let Some(linked) = &repository.linked {
            linked.add_to(&mut scope, &mut sandbox);
        }
        let of_rules = Additions {
            read_if_present: host.links,
            hide: host.hide,
            binds: plain.iter().cloned().map(in_place).collect(),
            creations: policy.missing_dirs.iter().cloned().map(Creation::dir).collect(),
            ..Additions::default()
        };
        let mut creations = baseline.creations;
        // Of two copies at one path the later counts, so the tools' come before the preset's own.
        for additions in [repository.additions, of_rules, self.secrets_of_site(), tools.additions, home.additions] {
            sandbox.read_if_present.extend(additions.read_if_present);
            sandbox.hide.extend(additions.hide);
            sandbox.binds.extend(additions.binds);
            sandbox.copies.extend(additions.copies);
            creations.extend(additions.creations);
        }
        let mut lasting = None;
        if let Some(settings) = &policy.preset {
            sandbox.read.extend(home.read);
            let references = References { settings, top: site.top(), flags: &flags, machine };
            home.warnings.extend(references.add_to(&mut sandbox, &home.files.settings)?);
            let branch = site.workspace_name().or(rules.branch.as_ref());
            let planner = LastingPlanner { settings, branch, flags: &flags, machine };
            lasting = Some(planner.plan(home.files, &mut sandbox)?);
        }
        if scope.holding.git && site.remote().is_none() {
            scope.holding.untrusted = holding::untrusted_paths(&sandbox, &self);
        }
        let containment = self.containment();
        contain(&mut sandbox, &containment);

        let review = Review {
            rules,
            preset_patterns: &policy.preset_patterns,
            scope: &typed_scope,
            registered: &answers.registered,
            plain: &plain,
            sandbox: &sandbox,
            site,
            machine,
        };
        let mut plan = Plan {
            warnings: Warnings(
                repository
                    .warning
                    .into_iter()
                    .chain((rules.no_read_log && !site.is_tracked()).then(|| LOGS_READS.to_owned()))
                    .chain(about_builds)
                    .chain(tools.warnings)
                    .chain(home.warnings)
                    .chain(review.warnings())
                    .collect(),
            ),
            run: self.new_run(scope, &sandbox),
            to_check: self.to_check(own_scope),
            quota_bytes: rules.quota.and_then(SizeLimit::finite),
            sandbox,
            containment,
            layers: tools.layers,
            withheld: tools.withheld,
            left_out: tools.left_out,
            host_environment: None,
            creations,
            home: lasting,
            prompt_hint: policy.preset.as_ref().and_then(|settings| settings.prompt_hint(&policy.command)),
            context,
            liftable: Liftable { rules: policy.worth_lifting.clone(), of_preset: policy.preset_patterns.clone() },
            plain_builds,
            saved: policy.saved.clone(),
            prompts: None,
            expects_hook: false,
            acp_words: Default::default(),
            secrets: std::mem::take(&mut self.policy.secrets),
            site: self.site,
        };
        prompts::add_to(&mut plan, &self.policy, &self.machine);
        Ok(plan)
    }

    /// The directory of this machine under which the daemon will list the run.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        match &self.site {
            Site::Tracked { project, .. } => Some(project.path.clone()),
            Site::Volume { mount_point, .. } => {
                let given = Given::new(&self.policy.rules, &self.site, &self.machine);
                let registered = &self.answers.registered;
                let mut paths = self.machine.all_canonical(given.write.iter().chain(&given.read));
                paths.extend(registered.write.iter().chain(&registered.read).map(|path| path.0.clone()));
                Some(
                    paths.into_iter().find(|path| path.starts_with(mount_point)).unwrap_or_else(|| mount_point.clone()),
                )
            }
            Site::Server(_) | Site::Workspace(_) => None,
        }
    }

    /// The host for which the preset knows a key to be.
    pub(crate) fn host_of_secret(&self, name: &str) -> CodedResult<Option<String>> {
        base_urls::host_of_secret(name, &self.policy, &self.variables(BTreeMap::new()), self.site.top(), &self.machine)
    }

    /// The canonical paths of `--plain`.
    fn plain_paths(&self) -> CodedResult<Vec<PathBuf>> {
        let top = self.site.top();
        let mut paths = Vec::new();
        for typed in &self.policy.rules.plain {
            let path = self.machine.resolve(typed)?.path;
            if !self.site.is_tracked() || !path.starts_with(top) || path == top {
                let path = path.display();
                return Err(error!(InvalidInput, "--plain takes a path below a tracked directory, and {path} is none")
                    .hint("--write gives a path outside"));
            }
            paths.push(path);
        }
        Ok(paths)
    }

    /// Adds the variables of `--env` to the default ones.
    pub(crate) fn variables(&self, mut env: BTreeMap<OsString, OsString>) -> BTreeMap<OsString, OsString> {
        for Variable { name, value } in &self.policy.rules.env {
            if let Some(value) = value {
                env.insert(name.into(), value.into());
            } else if let Some(prefix) = name.strip_suffix('*') {
                for (name, value) in &self.machine.env {
                    // With the run's own token, the command could reach its files past the rules.
                    let is_own_token = self.site.remote().is_some() && name == nexus_control::TOKEN_VARIABLE;
                    if name.as_bytes().starts_with(prefix.as_bytes()) && !is_own_token {
                        env.insert(name.clone(), value.clone());
                    }
                }
            } else if let Some(value) = self.machine.variable(name) {
                env.insert(name.into(), value.clone());
            }
        }
        env
    }

    fn context(&self, scope: &Scope) -> CodedResult<Option<PlannedContext>> {
        let rules = &self.policy.rules;
        let Some(manifest) = rules.context.clone() else { return Ok(None) };
        if self.site.is_tracked() {
            return Err(error!(Unsupported, "--context reads a volume, and a tracked directory is in none"));
        }
        let reader =
            Reader::Run { agent: self.answers.agent.clone(), owner: rules.owner.clone(), scope: scope.clone() };
        Ok(Some(PlannedContext { manifest, reader, dir: Path::new(Launch::FILES).join("context") }))
    }

    /// The command starts in the first of these that it can see.
    fn working_dirs(&self, scope: &Scope) -> Vec<PathBuf> {
        let project = self.site.project().map(|project| &project.path);
        let mut dirs = Vec::new();
        if let Some(here) = &self.machine.current_dir
            && self.site.remote().is_none()
            && project.is_none_or(|project| here.starts_with(project))
        {
            dirs.push(here.clone());
        }
        dirs.extend(project.cloned());
        let scope = if scope.write.is_empty() && scope.read.is_empty() { &self.answers.registered } else { scope };
        dirs.extend(scope.write.iter().chain(&scope.read).map(|path| path.0.clone()));
        dirs.push(self.site.top().to_owned());
        dirs
    }

    /// Hides what would let the command around its view.
    fn secrets_of_site(&self) -> Additions {
        let mut additions = Additions { hide: self.answers.private_paths.clone(), ..Additions::default() };
        match &self.site {
            Site::Tracked { project, .. } if self.policy.preset.is_some() => {
                additions.hide.extend(repository::secrets_around(
                    &project.path,
                    &self.policy.rules.hide,
                    &self.machine,
                ));
            }
            Site::Server(remote) | Site::Workspace(remote) => {
                if let Some(cache) = &remote.options.cache {
                    additions.creations.push(Creation::dir(cache.dir.clone()).private());
                    additions.hide.push(cache.dir.clone());
                }
            }
            Site::Volume { .. } | Site::Tracked { .. } => {}
        }
        additions
    }

    fn containment(&self) -> Vec<Containment> {
        let mut all = self.answers.inherited.clone();
        let own = self.policy.rules.contained();
        if own != Containment::default() {
            all.push(own);
        }
        all
    }

    fn to_check(&self, scope: Scope) -> Option<RightsSpec> {
        let named = Some(self.answers.agent.clone());
        match &self.site {
            Site::Volume { .. } => Some(RightsSpec { agent: named, scope, dir: None }),
            Site::Server(remote) => {
                // Another user's agent may have the default name. The start then chooses a free one.
                let agent = if self.policy.rules.agent.is_some() { named } else { None };
                Some(RightsSpec { agent, scope: remote::for_server(scope, &remote.top), dir: None })
            }
            // The daemon has no view of these files before the start.
            Site::Tracked { .. } | Site::Workspace(_) => None,
        }
    }

    fn new_run(&self, mut scope: Scope, sandbox: &Sandbox) -> NewRun {
        let Policy { rules, detach, .. } = &self.policy;
        if let Some(remote) = self.site.remote() {
            scope = remote::for_server(scope, &remote.top);
        }
        // The jobs that the agent submits inherit these from its run. A workspace has no run.
        if !matches!(self.site, Site::Workspace(_)) {
            scope.containment.push(rules.contained());
        }
        let words: Vec<_> = sandbox.command.iter().map(|word| RawPath(word.into())).collect();
        NewRun {
            agent: self.answers.agent.clone(),
            may_rename: rules.agent.is_none(),
            owner: rules.owner.clone(),
            scope,
            branch: rules.branch.clone(),
            keep_sec: rules.keep_snapshot.map_or(DEFAULT_KEEP_SEC, |keep| keep.sec),
            project: self.site.is_tracked().then(|| RawPath(self.site.top().to_owned())),
            repository: sandbox.part_of_fuse.as_ref().map(|part| RawPath(part.target.clone())),
            name: detach.clone(),
            command: if detach.is_some() { String::new() } else { command_line(&words) },
            no_read_log: rules.no_read_log && self.site.is_tracked(),
            frozen: rules.frozen && self.site.is_tracked(),
            has_network_rules: !sandbox.network.is_empty(),
        }
    }
}
