//! Names what a failed run may have lacked, and only its owner can grant.
//!
//! Nothing is traced, so each hint needs evidence. The command line is the owner's. Connections and the project's files
//! may be the run's own work, so they never suffice for a store of secrets, a dotfile or an arbitrary folder.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_sandbox::{Sandbox, Shown};
use rustix::fs::FileType;

use crate::machine::Machine;
use crate::plan::{Withheld, is_shared_folder, secret_stores};

const MAX_HINTS: usize = 5;
const MAX_EXAMINED: usize = 5000;
const MAX_MANIFEST_BYTES: u64 = 1 << 20;
/// A shell sets these by itself, or the sandbox has its own.
const OWN_VARIABLES: [&str; 5] = ["PWD", "OLDPWD", "SHLVL", "_", "TMPDIR"];
const MANIFESTS: [&str; 11] = [
    "package.json",
    "Cargo.toml",
    "go.mod",
    "go.work",
    "pyproject.toml",
    "setup.py",
    "requirements.txt",
    "Gemfile",
    "pom.xml",
    "composer.json",
    "CMakeLists.txt",
];

pub struct FailedRun<'a> {
    pub sandbox: &'a Sandbox,
    /// What the command found at each path.
    pub shown: BTreeMap<PathBuf, Shown>,
    /// The project, if it is on this machine.
    pub project: Option<&'a Path>,
    pub withheld: &'a [Withheld],
    pub contacted: &'a BTreeSet<String>,
    pub machine: &'a Machine,
}

impl FailedRun<'_> {
    pub fn hints(&self) -> Vec<String> {
        let line = self.sandbox.command.join(" ".as_ref());
        let line = line.to_string_lossy();
        // Each flag, with what it would do.
        let mut hints = BTreeMap::new();
        self.of_dependencies(&mut hints);
        self.of_credentials(&line, &mut hints);
        self.of_named_paths(&line, &mut hints);
        for name in line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_') {
            let is_named = name.contains('_')
                || ["$", "${", "env.", "env "].iter().any(|it| line.contains(&format!("{it}{name}")));
            if is_named && self.lacks_variable(name) && !line.contains(&format!("{name}=")) {
                hints.insert(format!("--env {name}"), "pass this variable, which the command line names".to_owned());
            }
        }
        hints.iter().take(MAX_HINTS).map(|(flag, effect)| format!("{flag} would {effect}")).collect()
    }

    fn lacks_variable(&self, name: &str) -> bool {
        self.machine.variable(name).is_some()
            && !self.sandbox.env.contains_key(OsStr::new(name))
            && !OWN_VARIABLES.contains(&name)
    }

    fn of_credentials(&self, line: &str, hints: &mut BTreeMap<String, String>) {
        for Withheld { flag, hosts, programs, is_store } in self.withheld {
            if flag
                .strip_prefix("--env ")
                .is_some_and(|name| self.sandbox.env.get(OsStr::new(name)) == self.machine.variable(name))
            {
                continue;
            }
            let host = hosts.iter().find(|host| self.contacted.contains(*host));
            let program = words(line).filter_map(|word| word.rsplit('/').next()).find(|word| programs.contains(word));
            // Only a run with network rules has its connections recorded.
            let may_have_connected = self.sandbox.network.is_empty() || hosts.is_empty() && !self.contacted.is_empty();
            if let Some(host) = host
                && (program.is_some() || !is_store)
            {
                hints.insert(
                    flag.clone(),
                    format!("give the command all the credentials in it, such as those for {host}"),
                );
            } else if let Some(program) = program
                && may_have_connected
                && !is_store
            {
                hints.insert(flag.clone(), format!("give {program} the credentials in it, which the run does not get"));
            }
        }
    }

    fn of_named_paths(&self, line: &str, hints: &mut BTreeMap<String, String>) {
        let arguments = self.sandbox.command.iter().filter_map(|word| word.to_str());
        let candidates = words(line).chain(line.split(['"', '\''])).chain(arguments);
        for word in candidates.filter(|word| word.contains('/')).take(MAX_EXAMINED) {
            let typed = self.machine.expand_pattern(word).unwrap_or_else(|| word.to_owned());
            let Ok(found) = self.machine.resolve(typed.as_ref()) else { continue };
            let is_planted =
                found.links.iter().any(|(link, _)| self.shown_at(link).is_some_and(|it| *it.1 == Shown::View));
            if !is_planted && self.can_be_granted(&found.path) {
                // `--read` brings the links of the path that it is given.
                let path = if found.links.is_empty() { found.path } else { typed.into() };
                hints.insert(
                    format!("--read {}", shell_word(path)),
                    "show this path, which the command line names".into(),
                );
            }
        }
    }

    /// Finds the packages outside the project that its links and manifests lead to.
    fn of_dependencies(&self, hints: &mut BTreeMap<String, String>) {
        let Some(project) = self.project else { return };
        let machine = self.machine;
        let mut dirs = vec![project.to_owned()];
        let mut budget = MAX_EXAMINED;
        while let Some(dir) = dirs.pop() {
            for entry in machine.host.list(&dir, budget) {
                budget -= 1;
                let name = entry.path.file_name().unwrap_or_default().to_string_lossy();
                let is_small = || machine.host.stat(&entry.path).is_some_and(|it| it.size_bytes <= MAX_MANIFEST_BYTES);
                match entry.kind {
                    FileType::Symlink => self.of_dependency(&entry.path, &entry.path, hints),
                    FileType::Directory if dir == project || name.starts_with('@') => dirs.push(entry.path.clone()),
                    FileType::RegularFile if MANIFESTS.contains(&&*name) && is_small() => {
                        let content = machine.host.read(&entry.path).unwrap_or_default();
                        for word in words(&String::from_utf8_lossy(&content)).filter(|word| word.starts_with("../")) {
                            self.of_dependency(&dir.join(word), &entry.path, hints);
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    fn of_dependency(&self, typed: &Path, evidence: &Path, hints: &mut BTreeMap<String, String>) {
        let machine = self.machine;
        let (Some(dir), Some(project)) = (machine.canonical(typed), self.project) else { return };
        let common = dir.iter().zip(project).take_while(|(a, b)| a == b).count();
        if dir.iter().skip(common).any(|name| name.as_encoded_bytes().starts_with(b"."))
            || !self.can_be_granted(&dir)
            || !MANIFESTS.iter().any(|name| machine.is_file(&dir.join(name)))
        {
            return;
        }
        let evidence = shell_word(evidence.strip_prefix(project).unwrap_or(evidence));
        let effect = format!("show the package that {evidence} leads to, with any secrets in it");
        hints.insert(format!("--read {}", shell_word(dir)), effect);
    }

    fn shown_at(&self, path: &Path) -> Option<(&PathBuf, &Shown)> {
        path.ancestors().find_map(|dir| self.shown.get_key_value(dir))
    }

    /// Whether the command has lacked a canonical path, and `--read` is a reasonable way to give it.
    fn can_be_granted(&self, path: &Path) -> bool {
        let machine = self.machine;
        let was_missing = match self.shown_at(path) {
            Some((_, Shown::Private | Shown::Hidden)) => true,
            // The run has a folder of its own there. An overlay has the owner's files too.
            Some((dir, Shown::Writable(source))) => {
                !source.ends_with(nexus_sandbox::Overlay::UPPER)
                    && path.strip_prefix(dir).is_ok_and(|rest| !machine.exists(&source.join(rest)))
            }
            _ => false,
        };
        was_missing
            && !is_shared_folder(path, machine)
            && !self.project.is_some_and(|project| project.starts_with(path))
            && !machine.host.is_in_volume(path)
            && !machine.all_canonical(&self.sandbox.hide).iter().any(|hidden| path.starts_with(hidden))
            && !secret_stores(machine).iter().any(|store| path.starts_with(store) || store.starts_with(path))
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "\"'`=:;,()<>|&".contains(c))
}
