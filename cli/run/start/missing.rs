//! [`Hints`]: names what a run may lack, and only its owner can grant.
//!
//! Nothing is traced, and an agent exits with 0 whatever it has missed, so each hint needs evidence. The command line and
//! its scripts outside the project are the owner's. Prompts, connections and the project's files may be the run's own
//! work, so they never suffice for a store of secrets or a dotfile.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_sandbox::Shown;
use rustix::fs::FileType;

use crate::machine::Machine;
use crate::plan::{Plan, Withheld, is_in, is_shared_folder, secret_stores};
use crate::saved::how_to_save;
use crate::site::Site;

const MAX_SCRIPTS: usize = 8;
const MAX_SCRIPT_BYTES: u64 = 64 << 10;
const SHELLS: [&str; 5] = ["sh", "bash", "dash", "zsh", "source"];
/// The options with which agents take a second folder.
const FOLDER_OPTIONS: [&str; 2] = ["--add-dir", "--include-directories"];
/// The files in which a project lists its variables.
const VARIABLE_LISTS: [&str; 4] = [".env.example", ".env.sample", ".envrc", ".mcp.json"];
const MAX_HINTS: usize = 10;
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

/// Each flag, with what it would do.
type Found = BTreeMap<String, String>;

#[derive(Default)]
pub(crate) struct Hints {
    command: Vec<String>,
    env: BTreeMap<OsString, OsString>,
    has_network_rules: bool,
    /// What the command finds at each path.
    shown: BTreeMap<PathBuf, Shown>,
    hidden: Vec<PathBuf>,
    /// The parts of the view that it can read or change, and those that it can change.
    given: Vec<PathBuf>,
    writable: Vec<PathBuf>,
    /// The project, if it is on this machine.
    project: Option<PathBuf>,
    is_in_volume: bool,
    withheld: Vec<Withheld>,
    found: Found,
    /// The hidden paths that prompts have named.
    prompted: BTreeSet<PathBuf>,
}

impl Hints {
    pub(super) fn new(plan: &mut Plan, machine: &Machine) -> Hints {
        // A private directory is taken for one that hides the user's files.
        let home_source = plan.sandbox.home_source.take();
        let shown = plan.sandbox.explain().unwrap_or_default();
        plan.sandbox.home_source = home_source;
        let Plan { sandbox, site, run, .. } = &*plan;
        let mut hints = Hints {
            command: sandbox.command.iter().map(|word| word.to_string_lossy().into_owned()).collect(),
            env: sandbox.env.clone(),
            has_network_rules: !sandbox.network.is_empty(),
            shown,
            hidden: sandbox.hide.clone(),
            given: run.scope.write.iter().chain(&run.scope.read).map(|path| path.0.clone()).collect(),
            writable: run.scope.write.iter().map(|path| path.0.clone()).collect(),
            project: site.remote().is_none().then(|| site.project_or_top().to_owned()),
            is_in_volume: matches!(site, Site::Volume { project: Some(_), .. }),
            withheld: std::mem::take(&mut plan.withheld),
            ..Hints::default()
        };
        for (name, reason) in &plan.left_out {
            hints.found.insert(format!("--env {}", shell_word(name)), format!("pass this variable, which {reason}"));
        }
        hints.of_maven(machine);
        let words: Vec<_> = hints.command.iter().flat_map(|word| word.splitn(2, '=')).collect();
        for (option, dir) in words.iter().zip(words.iter().skip(1)) {
            if FOLDER_OPTIONS.contains(option) {
                plan.warnings.0.extend(hints.about_folder(dir.as_ref(), machine));
            }
        }
        // The command can read what its hook reports, so the project is examined before it can plant links.
        if plan.prompts.is_some() {
            hints.of_project(machine);
        }
        hints
    }

    /// Warns of a folder that the agent is meant to work in, and cannot change.
    pub(super) fn about_folder(&self, typed: &Path, machine: &Machine) -> Option<String> {
        let dir = machine.canonical(typed)?;
        let consequence = match self.shown_at(&dir)? {
            (top, Shown::Writable(source)) if top == source => return None,
            (_, Shown::View) if !self.is_in_volume || is_in(&dir, &self.writable) => return None,
            (_, Shown::ReadOnly | Shown::View) => "the agent cannot change it",
            _ => "the agent does not see its files, and what it writes there does not reach them",
        };
        let flag = self.path_flag("--write", &dir);
        let save =
            self.project.as_ref().map(|project| format!(". {}", how_to_save(project, &flag))).unwrap_or_default();
        Some(format!("{} is outside the project, so {consequence}: {flag} would allow that{save}", shell_word(&dir)))
    }

    /// Any process of the sandbox can send a prompt and read the result, so this does not tell whether a path exists.
    pub(super) fn at_prompt(&mut self, prompt: &str, contacted: &BTreeSet<String>, machine: &Machine) -> Vec<String> {
        self.of_credentials("", contacted, machine);
        let mut lines = self.lines();
        let Some(home) = &machine.home else { return lines };
        for word in prompt_paths(prompt) {
            let path = word.strip_prefix("~/").map_or(PathBuf::from(&word), |rest| home.join(rest));
            if self.prompted.len() < MAX_HINTS
                && !self.is_dotfile(&path)
                && !self.project.as_ref().is_some_and(|project| project.starts_with(&path))
                && matches!(self.shown_at(&path), Some((dir, Shown::Private)) if *dir != path)
            {
                lines.push(format!("the agent does not see your {0}: --read {0} would show it", shell_word(&path)));
                self.prompted.insert(path);
            }
        }
        lines
    }

    pub(super) fn at_exit(&mut self, contacted: &BTreeSet<String>, machine: &Machine) -> Vec<String> {
        self.of_project(machine);
        for path in self.prompted.clone() {
            self.of_path(&path.to_string_lossy(), "a prompt", machine);
        }
        let text = self.command_with_scripts(machine);
        self.of_credentials(&text, contacted, machine);
        let arguments = self.command.clone();
        let candidates = words(&text).chain(text.split(['"', '\''])).chain(arguments.iter().map(String::as_str));
        for word in candidates.filter(|word| word.contains('/')).take(MAX_EXAMINED) {
            self.of_path(word, "the command", machine);
        }
        for name in names(&text) {
            let is_used = || ["$", "${", "env.", "env "].iter().any(|start| text.contains(&format!("{start}{name}")));
            if self.lacks_variable(name, machine)
                && (name.contains('_') || is_used())
                && !text.contains(&format!("{name}="))
            {
                self.found
                    .entry(format!("--env {name}"))
                    .or_insert("pass this variable, which the command names".into());
            }
        }
        self.lines()
    }

    fn lines(&self) -> Vec<String> {
        let mut lines: Vec<_> =
            self.found.iter().take(MAX_HINTS).map(|(flag, effect)| format!("{flag} would {effect}")).collect();
        if self.found.len() > MAX_HINTS {
            lines.push(format!("and {} more: --explain shows what the command gets", self.found.len() - MAX_HINTS));
        }
        if let (Some(last), Some(project)) = (lines.last_mut(), &self.project) {
            *last += &format!(". {}", how_to_save(project, "FLAG"));
        }
        lines
    }

    /// The command line, and the shell scripts that it starts and that the run cannot have written.
    fn command_with_scripts(&self, machine: &Machine) -> String {
        let mut texts = vec![self.command.join(" ")];
        for index in 0..MAX_SCRIPTS {
            let Some(text) = texts.get(index).cloned() else { break };
            for (program, script) in words(&text).zip(words(&text).skip(1)) {
                if texts.len() < MAX_SCRIPTS
                    && SHELLS.iter().any(|shell| Path::new(program).ends_with(shell))
                    && let Some(path) = self.follow(script.as_ref(), machine)
                    && matches!(self.shown_at(&path), Some((_, Shown::ReadOnly)))
                {
                    texts.extend(small_text(&path, MAX_SCRIPT_BYTES, machine));
                }
            }
        }
        texts.join("\n")
    }

    fn lacks_variable(&self, name: &str, machine: &Machine) -> bool {
        machine.variable(name).is_some() && !self.env.contains_key(OsStr::new(name)) && !OWN_VARIABLES.contains(&name)
    }

    fn of_credentials(&mut self, line: &str, contacted: &BTreeSet<String>, machine: &Machine) {
        for Withheld { flag, hosts, programs, is_store } in &self.withheld {
            if flag.strip_prefix("--env ").is_some_and(|name| self.env.get(OsStr::new(name)) == machine.variable(name))
            {
                continue;
            }
            let host = hosts.iter().find(|host| contacted.contains(*host));
            let program = words(line).filter_map(|word| word.rsplit('/').next()).find(|word| programs.contains(word));
            // Only a run with network rules has its connections recorded.
            let may_have_connected = !self.has_network_rules || hosts.is_empty() && !contacted.is_empty();
            let effect = match (host, program) {
                (Some(host), _) if program.is_some() || !is_store => {
                    format!("give the command all the credentials in it, such as those for {host}")
                }
                (_, Some(program)) if may_have_connected && !is_store => {
                    format!("give {program} the credentials in it")
                }
                _ => continue,
            };
            self.found.insert(flag.clone(), effect);
        }
    }

    /// The canonical path, unless a link in the project has chosen it.
    fn follow(&self, typed: &Path, machine: &Machine) -> Option<PathBuf> {
        let found = machine.resolve(typed).ok()?;
        let is_planted = found.links.iter().any(|(link, _)| matches!(self.shown_at(link), Some((_, Shown::View))));
        (!is_planted).then_some(found.path)
    }

    fn of_path(&mut self, word: &str, source: &str, machine: &Machine) {
        let typed = PathBuf::from(machine.expand_pattern(word).unwrap_or_else(|| word.to_owned()));
        if let Some(path) = self.follow(&typed, machine)
            && self.can_be_granted(&path, machine)
        {
            // `--read` brings the links of the path that it is given.
            let has_links = machine.resolve(&typed).is_ok_and(|found| !found.links.is_empty());
            let flag = self.path_flag("--read", if has_links { &typed } else { &path });
            self.found.insert(flag, format!("show this path, which {source} names"));
        }
    }

    /// The project's cache replaces the repository into which `mvn install` puts the user's own libraries.
    fn of_maven(&mut self, machine: &Machine) {
        let (Some(project), Some(home)) = (&self.project, &machine.home) else { return };
        let repository = machine.canonical_or_same(&home.join(".m2/repository"));
        let Some(Shown::Writable(cache)) = self.shown.get(&repository) else { return };
        if !machine.exists(&repository) {
            return;
        }
        let read = |name: &str| small_text(&project.join(name), MAX_MANIFEST_BYTES, machine);
        let gradle = read("build.gradle").or_else(|| read("build.gradle.kts"));
        let Some(manifest) = read("pom.xml").or(gradle.filter(|text| text.contains("mavenLocal"))) else { return };
        let has_snapshots = manifest.split_once("dependencies").is_some_and(|(_, rest)| rest.contains("-SNAPSHOT"));
        if *cache != repository && (has_snapshots || machine.host.list(cache, 1).is_empty()) {
            let flag = format!("--read {}/GROUP", shell_word(&repository));
            self.found.insert(flag, "show the libraries of a group that you have built with `mvn install`".into());
        }
    }

    /// Finds the packages outside the project that its links and manifests lead to, and the variables that it lists.
    fn of_project(&mut self, machine: &Machine) {
        let Some(project) = self.project.clone() else { return };
        let mut dirs = vec![project.clone()];
        let mut budget = MAX_EXAMINED;
        while let Some(dir) = dirs.pop() {
            for entry in machine.host.list(&dir, budget) {
                budget -= 1;
                let name = entry.path.file_name().unwrap_or_default().to_string_lossy();
                let text = || small_text(&entry.path, MAX_MANIFEST_BYTES, machine).unwrap_or_default();
                let evidence = entry.path.strip_prefix(&project).unwrap_or(&entry.path);
                match entry.kind {
                    FileType::Symlink => self.of_dependency(&entry.path, evidence, machine),
                    FileType::Directory if dir == project || name.starts_with('@') => dirs.push(entry.path.clone()),
                    FileType::RegularFile if MANIFESTS.contains(&&*name) => {
                        for word in words(&text()).filter(|word| word.starts_with("../")) {
                            self.of_dependency(&dir.join(word), evidence, machine);
                        }
                    }
                    FileType::RegularFile if VARIABLE_LISTS.contains(&&*name) => {
                        for variable in names(&text()) {
                            if self.lacks_variable(variable, machine) {
                                let effect = format!("pass this variable, which {name} names, with any secret in it");
                                self.found.entry(format!("--env {variable}")).or_insert(effect);
                            }
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    fn of_dependency(&mut self, typed: &Path, evidence: &Path, machine: &Machine) {
        if let Some(dir) = machine.canonical(typed)
            && !self.is_dotfile(&dir)
            && self.can_be_granted(&dir, machine)
            && MANIFESTS.iter().any(|name| machine.is_file(&dir.join(name)))
        {
            let effect = format!("show the package that {} leads to, with any secrets in it", shell_word(evidence));
            self.found.insert(self.path_flag("--read", &dir), effect);
        }
    }

    /// With a path in a volume, the current directory is no longer the project by default.
    fn path_flag(&self, flag: &str, path: &Path) -> String {
        match (&self.project, self.shown_at(path)) {
            (Some(project), Some((_, Shown::View))) => {
                format!("--project {} {flag} {}", shell_word(project), shell_word(path))
            }
            _ => format!("{flag} {}", shell_word(path)),
        }
    }

    /// The folders that a path shares with the project do not count.
    fn is_dotfile(&self, path: &Path) -> bool {
        let common = path.iter().zip(self.project.iter().flatten()).take_while(|(a, b)| a == b).count();
        path.iter().skip(common).any(|name| name.as_encoded_bytes().starts_with(b"."))
    }

    fn shown_at(&self, path: &Path) -> Option<(&PathBuf, &Shown)> {
        path.ancestors().find_map(|dir| self.shown.get_key_value(dir))
    }

    /// Whether the command lacks a canonical path, and `--read` is a reasonable way to give it.
    fn can_be_granted(&self, path: &Path, machine: &Machine) -> bool {
        let is_missing = match self.shown_at(path) {
            Some((_, Shown::Private | Shown::Hidden)) => !machine.host.is_in_volume(path),
            Some((_, Shown::View)) => self.is_in_volume && !is_in(path, &self.given),
            // The run has a folder of its own there. An overlay has the owner's files too.
            Some((dir, Shown::Writable(source))) => {
                !source.ends_with(nexus_sandbox::Overlay::UPPER)
                    && path.strip_prefix(dir).is_ok_and(|rest| !machine.exists(&source.join(rest)))
            }
            _ => false,
        };
        is_missing
            && !is_shared_folder(path, machine)
            && !self.project.as_ref().is_some_and(|project| project.starts_with(path))
            && !is_in(path, &machine.all_canonical(&self.hidden))
            && !secret_stores(machine).iter().any(|store| path.starts_with(store) || store.starts_with(path))
    }
}

fn small_text(path: &Path, max_bytes: u64, machine: &Machine) -> Option<String> {
    machine.host.stat(path).filter(|stat| stat.kind == FileType::RegularFile && stat.size_bytes <= max_bytes)?;
    Some(String::from_utf8_lossy(&machine.host.read(path)?).into_owned())
}

/// A terminal quotes or escapes the spaces in the path of a file that is dropped on it.
fn prompt_paths(prompt: &str) -> Vec<String> {
    let is_path = |text: &str| text.starts_with('/') || text.starts_with("~/");
    let mut paths = Vec::new();
    for (index, part) in prompt.split(['"', '\'']).enumerate() {
        if index > 0 && is_path(part) {
            paths.push(part.to_owned());
        } else {
            paths.extend(
                words(&part.replace("\\ ", "\0"))
                    .map(|word| word.trim_matches(['@', '?', '!']).trim_end_matches('.').replace('\0', " ")),
            );
        }
    }
    paths.retain(|path| is_path(path));
    paths
}

fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "\"'`=:;,()<>|&".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::testing::{HOME, machine};

    #[test]
    fn a_prompt_cannot_learn_what_exists_or_have_a_dotfile_advised() {
        let machine = machine(&["~/a b.png", "~/.private"]);
        let mut hints = Hints { shown: [(HOME.into(), Shown::Private)].into(), ..Hints::default() };
        let prompt = r"/review what's in '~/a b.png', @~/no\ such, ~/.private and ~/x/../.private?";
        assert_eq!(hints.at_prompt(prompt, &BTreeSet::new(), &machine).len(), 2);
        let expected = format!("--read '{HOME}/a b.png' would show this path, which a prompt names");
        assert_eq!(hints.at_exit(&BTreeSet::new(), &machine), [expected]);
    }
}
