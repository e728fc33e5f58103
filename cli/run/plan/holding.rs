//! Tells the daemon which patterns of a preset hold changes, and which files the user has exempted from them.

use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_errors::{CodedResult, error};
use nexus_sandbox::Sandbox;
use nexus_services::api::{Holding, RawPath, RuleRole, Scope};
use nexus_services::escape_pattern;

use super::Inputs;
use super::paths::{Given, Pattern, classify, narrow};
use crate::policy::lifted_file;
use crate::rules::{covers, git_patterns};

impl Inputs {
    pub(super) fn holding(&self, given: &Given) -> CodedResult<Holding> {
        let mut holding = Holding::default();
        let rules = &self.policy.rules;
        let files = self.lifted_files()?;
        if self.policy.preset.is_none() {
            return Ok(holding);
        }
        holding.git = rules.held.git;
        if holding.git {
            for pattern in
                git_patterns(&given.write, &self.machine)?.iter().filter(|pattern| !rules.read_only.contains(pattern))
            {
                holding.roles.extend(self.in_view(pattern).map(|pattern| (pattern, RuleRole::GitProgram)));
            }
        }
        let of_preset =
            rules.hide.iter().chain(&rules.read_only).filter(|pattern| self.policy.preset_patterns.contains(pattern));
        for (pattern, role) in of_preset.map(|pattern| (pattern, &RuleRole::Liftable)).chain(&rules.held.roles) {
            holding.roles.extend(self.in_view(pattern).map(|pattern| (pattern, *role)));
        }
        // A flag may spell one of those patterns in another way.
        for pattern in self
            .policy
            .flags
            .hide
            .iter()
            .chain(&self.policy.flags.read_only)
            .filter_map(|pattern| self.in_view(pattern))
        {
            holding.roles.remove(&pattern);
        }
        for file in files {
            // The final slash keeps it apart from a pattern that hides the same path.
            holding.roles.insert(format!("{}/", escape_pattern(&file)), RuleRole::Lifted);
        }
        Ok(holding)
    }

    /// Lets the overlay show substitutes for the files of `--mask`, which the rules hide.
    pub(super) fn add_masks(&self, holding: &mut Holding) -> CodedResult<()> {
        for path in &self.policy.secrets.masked {
            let pattern = escape_pattern(path);
            if holding.role(&format!("{pattern}/")) == RuleRole::Lifted {
                return Err(error!(
                    InvalidInput,
                    "cannot mask {}: --read, --write or --lift shows it",
                    shell_word(path)
                ));
            }
            if self.policy.own_rules.hide.iter().any(|hidden| covers(hidden, path)) {
                return Err(error!(InvalidInput, "cannot mask {}: --hide hides it", shell_word(path)));
            }
            holding.roles.extend(self.in_view(&pattern).map(|pattern| (pattern, RuleRole::Held)));
            holding.masked.push(RawPath(path.clone()));
        }
        if !holding.masked.is_empty() || self.policy.preset.is_some() {
            holding.unmasked.clone_from(&self.policy.rules.secrets.unmask);
            holding.secrets.extend(self.policy.secrets.rules.hosts.keys().cloned());
        }
        holding.unliftable.extend(self.policy.secrets.hidden.iter().cloned().map(RawPath));
        Ok(())
    }

    /// A pattern as the scope has it, unless it is a path of the host.
    fn in_view(&self, pattern: &str) -> Option<String> {
        let Ok(Pattern::View(pattern)) = classify(pattern, self.site.top(), &self.machine) else { return None };
        let mut scope = Scope::default();
        scope.hide.push(pattern);
        narrow(scope, &self.site, &self.policy.preset_patterns).hide.pop()
    }

    /// The files of `--lift`, and those that `--read` or `--write` name although the preset guards them.
    fn lifted_files(&self) -> CodedResult<Vec<PathBuf>> {
        let Inputs { policy, site, machine, .. } = self;
        let inside = |path: &Path| Some(Path::new("/").join(path.strip_prefix(site.project_or_top()).ok()?));
        let matches = |pattern: &String, path: &Path| {
            if pattern.starts_with('/') {
                covers(pattern, path)
            } else {
                inside(path).is_some_and(|path| covers(pattern, &path))
            }
        };
        let is_file = |rule: &&String| rule.starts_with('/') && !policy.liftable.contains(rule);
        let mut files: Vec<_> = policy.rules.lift.iter().filter(is_file).map(PathBuf::from).collect();
        for file in files.iter().filter(|file| !policy.saved.lift.iter().any(|saved| Path::new(saved) == *file)) {
            let dir = file.parent().unwrap_or(file);
            let around = policy.rules.hide.iter().find(|pattern| matches(pattern, dir));
            if !file.starts_with(site.top()) || around.is_some() {
                let pattern = around.map_or("its pattern".to_owned(), |pattern| shell_word(pattern).to_string());
                return Err(error!(InvalidInput, "{} cannot be lifted by itself here", file.display())
                    .hint(format!("lift {pattern}")));
            }
        }
        let hiding: Vec<_> = policy.rules.hide.iter().chain(policy.rules.inspected()).cloned().collect();
        for (paths, patterns) in [(&policy.flags.read, &hiding), (&policy.flags.write, &policy.preset_patterns)] {
            let named = paths.iter().filter_map(|path| lifted_file(path.to_str()?, machine)).map(PathBuf::from);
            files.extend(named.filter(|path| patterns.iter().any(|pattern| matches(pattern, path))));
        }
        files.retain(|file| file.starts_with(site.top()) && file != site.project_or_top());
        Ok(files)
    }
}

/// The paths of the host that this run or another may have written.
pub(super) fn untrusted_paths(sandbox: &Sandbox, inputs: &Inputs) -> Vec<RawPath> {
    let machine = &inputs.machine;
    let mut paths: Vec<_> =
        sandbox.write.iter().chain(sandbox.binds.iter().map(|bind| &bind.source)).cloned().collect();
    for (variable, default) in
        [("XDG_CACHE_HOME", ".cache"), ("XDG_STATE_HOME", ".local/state"), ("XDG_DATA_HOME", ".local/share")]
    {
        paths.extend(machine.path_variable(variable).or_else(|| Some(machine.home.as_ref()?.join(default))));
    }
    let mut paths: Vec<_> = paths.iter().map(|path| machine.canonical_or_same(path)).collect();
    paths.sort();
    paths.dedup_by(|inner, outer| inner.starts_with(outer));
    paths.into_iter().map(RawPath).collect()
}
