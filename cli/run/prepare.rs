//! Collects the inputs of a plan, for a start or for `--explain`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_mount::confine::secrets::HostEnvironment;
use nexus_sandbox::Shown;

use crate::baseline::Baseline;
use crate::creation::Creation;
use crate::machine::Machine;
use crate::manifest::read_manifest;
use crate::plan::{Inputs, Plan};
use crate::policy::{Options, Policy};
use crate::rules;
use crate::saved::{self, GrantFile, Grants};
use crate::site::{Answers, Site};
use crate::status::Status;

pub(crate) enum Purpose {
    Start,
    Explain,
}

pub(crate) fn prepare(options: &Options, purpose: Purpose) -> CodedResult<Plan> {
    let mut machine = Machine::of_process();
    let mut policy = Policy::load(options, &machine)?;
    machine.planned_dirs.clone_from(&policy.missing_dirs);
    let baseline = Baseline::read()?;
    let mut site = Site::choose(options, &policy, &baseline, &machine)?;
    if let Some(grants) = grants_with_project(&site, &policy)? {
        policy.rules.project.clone_from(&grants.project);
        policy.saved = grants;
        site = Site::choose(options, &policy, &baseline, &machine)?;
    }
    let answers = match purpose {
        Purpose::Start => Answers::ask(&site, &policy)?,
        Purpose::Explain => Answers::ask_if_exists(&site, &policy)?,
    };
    let mut inputs = Inputs { policy, site, answers, machine };
    let mut warnings = add_saved_grants(&mut inputs, options)?;
    warnings.extend(crate::secrets::add_to_policy(&mut inputs)?);
    let folder = saved::folder().and_then(|folder| inputs.machine.resolve_parents(&folder));
    let mut host_environment = None;
    if inputs.policy.preset.is_some() && inputs.site.remote().is_none() {
        host_environment = Some(HostEnvironment::without(|path| crate::secrets::is_writable(&inputs, path)));
    }
    let mut plan = inputs.plan(baseline)?;
    plan.host_environment = host_environment;
    plan.warnings.0.extend(warnings);
    if let Some(folder) = folder {
        hide_saved_grants(&mut plan, folder.path)?;
    }
    Status::new(&plan.run, &plan.sandbox, &plan.containment).add_to(&mut plan.sandbox);
    Ok(plan)
}

/// The grants of the current directory, if they choose a project around it, and no flag or profile chooses one.
fn grants_with_project(site: &Site, policy: &Policy) -> CodedResult<Option<Grants>> {
    if policy.rules.project.is_some() || site.remote().is_some() {
        return Ok(None);
    }
    let Some(file) = site.project().and_then(|project| GrantFile::of(&project.path)) else { return Ok(None) };
    let grants = file.read()?;
    let is_around = grants.project.as_ref().is_some_and(|top| site.project_or_top().starts_with(top));
    Ok(is_around.then_some(grants))
}

/// Adds the saved `read` and `write`, except where the run's own rules decide.
fn add_saved_paths(policy: &mut Policy, machine: &Machine, warnings: &mut Vec<String>) {
    let own = &policy.own_rules;
    let mut decided = machine.all_canonical(own.read.iter().chain(&own.write));
    for pattern in own.hide.iter().chain(&own.read_only) {
        decided.extend(machine.canonical(machine.expand_pattern(pattern).as_ref().unwrap_or(pattern).as_ref()));
    }
    for paths in [&mut policy.saved.read, &mut policy.saved.write] {
        paths.retain(|path| !decided.iter().any(|dir| path.starts_with(dir)));
        // A run may have put a link in its place.
        for path in paths.extract_if(.., |path| machine.canonical(path).as_ref() != Some(path)) {
            warnings
                .push(format!("the saved path {} is left out: it is missing, or leads through a link", path.display()));
        }
    }
    // They come last, since the first path chooses the working directory.
    for rules in [&mut policy.rules, &mut policy.own_rules, &mut policy.flags] {
        rules.read.extend(policy.saved.read.iter().cloned());
        rules.write.extend(policy.saved.write.iter().cloned());
    }
}

/// Returns the warnings about those that are left out.
fn add_saved_grants(inputs: &mut Inputs, options: &Options) -> CodedResult<Vec<String>> {
    let mut warnings = Vec::new();
    let file = match inputs.site.remote() {
        Some(remote) => GrantFile::of_server(&remote.servers, &remote.project_on_server()),
        None => inputs.directory().and_then(|dir| GrantFile::of(&dir)),
    };
    let Some(file) = file else { return Ok(warnings) };
    let policy = &mut inputs.policy;
    let mut saved = Grants { project: None, ..file.read()? };
    // Those of the subfolder that has chosen this project.
    saved.extend(std::mem::take(&mut policy.saved));
    if let Some(remote) = inputs.site.remote() {
        for rule in &mut saved.lift {
            if let Some(path) = remote.seen(rule.as_ref()) {
                *rule = path.display().to_string();
            }
        }
    }
    policy.saved = saved.applicable(&options.rules, &policy.rules);
    // Usually another run of the project has the port, which must not keep this one from starting.
    for port in policy.saved.publish.extract_if(.., |port| !is_free(port.get())) {
        warnings
            .push(format!("the saved port {port} is not published, because it is in use or reserved on this machine"));
    }
    add_saved_paths(policy, &inputs.machine, &mut warnings);
    policy.rules = policy.saved.add_to(std::mem::take(&mut policy.rules));
    Ok(warnings)
}

fn is_free(port: u16) -> bool {
    // IPv6 may be absent.
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        && !TcpListener::bind((Ipv6Addr::LOCALHOST, port))
            .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

/// Keeps the command from granting anything to later runs, also if the folder is a link or does not exist yet.
fn hide_saved_grants(plan: &mut Plan, folder: PathBuf) -> CodedResult<()> {
    let folder = folder.canonicalize().unwrap_or(folder);
    if plan.site.is_tracked() && folder.starts_with(plan.site.top()) {
        return Err(error!(
            InvalidInput,
            "cannot track {}: Nexus keeps its own files in {}",
            plan.site.top().display(),
            folder.display()
        ));
    }
    let mut writable = plan.sandbox.write.iter().chain(plan.sandbox.binds.iter().map(|bind| &bind.source));
    if writable.any(|dir| folder.starts_with(dir.canonicalize().as_ref().unwrap_or(dir))) {
        // A sandbox can hide only what exists.
        plan.creations.push(Creation::dir(folder.clone()).private());
        plan.sandbox.hide.push(folder);
    }
    Ok(())
}

/// Adds the warnings that only the daemon can give, because they depend on the volume's files.
pub(crate) fn check_rules(plan: &mut Plan) {
    if let Some(rights) = &plan.to_check {
        plan.warnings.0.extend(rules::check(plan.site.volume(), rights, plan.run.branch.is_some()).0);
    }
}

/// A plan that is not going to be started.
pub struct Explanation {
    pub plan: Plan,
    /// What the command would find at each path.
    pub paths: BTreeMap<PathBuf, Shown>,
}

/// Plans a run. It creates no file, and runs no command of a manifest.
pub fn explain(options: &Options) -> CodedResult<Explanation> {
    let mut plan = prepare(options, Purpose::Explain)?;
    // The daemon and the sandbox look only at what exists, so what the start would create is accounted for here.
    let missing: Vec<_> =
        plan.creations.iter().map(|creation| creation.path.clone()).filter(|path| !path.exists()).collect();
    let is_missing = |path: &Path| missing.iter().any(|missing| missing == path);
    if let Some(rights) = &mut plan.to_check {
        rights.scope.write.retain(|path| !is_missing(&path.0));
    }
    check_rules(&mut plan);
    let sandbox = &mut plan.sandbox;
    let mut paths = BTreeMap::new();
    for path in sandbox.read.extract_if(.., |path| !path.exists()) {
        paths.insert(path, Shown::ReadOnly);
    }
    for path in sandbox.write.extract_if(.., |path| !path.exists()) {
        paths.insert(path.clone(), Shown::Writable(path));
    }
    for bind in sandbox.binds.extract_if(.., |bind| is_missing(&bind.target)) {
        paths.insert(bind.target.components().collect(), Shown::Writable(bind.source));
    }
    for copy in sandbox.copies.extract_if(.., |copy| is_missing(&copy.path)) {
        paths.insert(copy.path, Shown::Copy);
    }
    for file in sandbox.added_files.drain(..) {
        paths.insert(file.path, Shown::Copy);
    }
    if let Some(status) = sandbox.status.take() {
        paths.insert(status.path, Shown::ReadOnly);
    }
    paths.extend(sandbox.explain().or_code(ErrorCode::InvalidInput)?);
    for path in sandbox.hide.iter().filter(|path| is_missing(path)) {
        let above = path.ancestors().find_map(|dir| paths.get(dir));
        if matches!(above, Some(Shown::ReadOnly | Shown::Writable(_))) {
            paths.insert(path.clone(), Shown::Hidden);
        }
    }
    if let Some(context) = &plan.context {
        read_manifest(&context.manifest)?;
        paths.insert(context.dir.clone(), Shown::ReadOnly);
    }
    Ok(Explanation { plan, paths })
}
