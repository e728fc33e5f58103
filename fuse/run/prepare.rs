//! Collects the inputs of a plan, for a start or for `--explain`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_sandbox::Shown;

use crate::baseline::Baseline;
use crate::machine::Machine;
use crate::manifest::read_manifest;
use crate::plan::{Inputs, Plan};
use crate::policy::{Options, Policy};
use crate::rules;
use crate::site::{Answers, Site};

pub(crate) enum Purpose {
    Start,
    Explain,
}

pub(crate) fn prepare(options: &Options, purpose: Purpose) -> CodedResult<Plan> {
    let mut machine = Machine::of_process();
    let policy = Policy::load(options, &machine)?;
    machine.planned_dirs.clone_from(&policy.missing_dirs);
    let baseline = Baseline::read()?;
    let site = Site::choose(options, &policy, &baseline, &machine)?;
    let answers = match purpose {
        Purpose::Start => Answers::ask(&site, &policy)?,
        Purpose::Explain => Answers::ask_if_exists(&site, &policy)?,
    };
    Inputs { policy, site, answers, machine }.plan(baseline)
}

/// Adds the warnings that only the daemon can give, because they depend on the volume's files.
pub(crate) fn check_rules(plan: &mut Plan) -> CodedResult<()> {
    if let Some(rights) = &plan.to_check {
        plan.warnings.0.extend(rules::check(plan.site.volume(), rights, plan.run.branch.is_some())?.0);
    }
    Ok(())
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
    check_rules(&mut plan)?;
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
