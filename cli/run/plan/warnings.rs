//! Finds the rules of a run that will not apply as they seem to be meant, and what will not work as it does outside.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_git_syntax::config_value;
use nexus_kernel::util::text::Printable;
use nexus_sandbox::Sandbox;
use nexus_services::api::{RawPath, Scope};
use rustix::fs::FileType;

use super::git_link::GitLink;
use super::paths::{Pattern, classify};
use crate::machine::{Entry, Machine};
use crate::rules::Rules;
use crate::site::Site;

/// The host's directories that the sandbox replaces with empty ones, besides the home directory.
const PRIVATE_DIRS: [&str; 3] = ["/tmp", "/run", "/dev"];
/// The most patterns of a kind that a warning names.
const MAX_LABELS: usize = 4;
/// The most entries that are examined, so that a large project starts as fast as a small one.
const MAX_EXAMINED: usize = 2000;
const NOT_EXAMINED: [&str; 5] = [".git", "node_modules", "target", ".venv", "__pycache__"];
/// The most special files that are named.
const MAX_NAMED: usize = 5;

/// A planned run.
pub(crate) struct Review<'a> {
    pub rules: &'a Rules,
    /// The patterns that the user has not typed.
    pub preset_patterns: &'a [String],
    /// The run's scope, with the patterns in the user's words.
    pub scope: &'a Scope,
    /// The scope that its agent was registered with.
    pub registered: &'a Scope,
    /// The canonical paths of `--plain`.
    pub plain: &'a [PathBuf],
    pub sandbox: &'a Sandbox,
    pub site: &'a Site,
    pub machine: &'a Machine,
}

impl Review<'_> {
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        self.of_writable_outside(&mut lines);
        self.of_readable_outside(&mut lines);
        self.of_other_mounts(&mut lines);
        for path in self.plain {
            let branch = if self.rules.branch.is_some() { ", and changes there bypass the branch" } else { "" };
            lines.push(format!("with --plain, nothing in {} is hidden, logged or undone{branch}", path.display()));
        }
        if self.machine.is_root && self.site.remote().is_none() {
            self.of_other_owners(&mut lines);
        }
        if self.site.is_tracked() {
            self.of_special_files(&mut lines);
            self.of_repository(&mut lines);
        }
        if self.sandbox.may_lack_landlock && !self.machine.has_landlock {
            lines.push(format!("running without Landlock: {}", nexus_sandbox::WITHOUT_LANDLOCK));
        }
        if !self.sandbox.network.is_empty() {
            self.of_sockets(&mut lines);
        }
        lines.dedup();
        lines
    }

    /// The canonical forms of those paths that are outside the view.
    fn on_host(&self, paths: &[PathBuf]) -> Vec<PathBuf> {
        let mut paths = self.machine.all_canonical(paths);
        paths.retain(|path| !path.starts_with(self.site.top()));
        paths
    }

    fn hiding_flags(&self) -> Vec<String> {
        self.describe("--hide", self.scope.hide.iter().chain(&self.registered.hide), "the preset's hiding of secrets")
    }

    /// Names the user's own patterns, and says in a few words what those of the preset do.
    fn describe<'a>(&self, flag: &str, patterns: impl Iterator<Item = &'a String>, purpose: &str) -> Vec<String> {
        let (of_preset, own): (Vec<_>, Vec<_>) = patterns.partition(|pattern| self.preset_patterns.contains(pattern));
        let mut labels = labels(flag, own.into_iter());
        if !of_preset.is_empty() {
            labels.push(purpose.to_owned());
        }
        labels
    }

    fn about_outside(&self, path: &Path, consequence: &str) -> String {
        let top = self.site.top();
        let kind = if self.site.is_tracked() { "project" } else { "volume at" };
        let mut line = format!("{} is outside the {kind} {}: {consequence}", path.display(), top.display());
        if self.machine.is_dir(path) && !self.site.is_tracked() && !top.starts_with(path) {
            // A run has either a volume or a tracked directory, so adding the flag to this one may be refused.
            line += &format!(". A separate run with --project {} would track it", shell_word(path));
        }
        line
    }

    fn of_writable_outside(&self, lines: &mut Vec<String>) {
        let mut flags = self.hiding_flags();
        flags.extend(self.describe(
            "--read-only",
            self.scope.read_only.iter().chain(&self.registered.read_only),
            "the preset's protection of settings",
        ));
        if self.scope.protects_git || self.registered.protects_git {
            flags.push("--protect-git".to_owned());
        }
        if self.rules.branch.is_some() {
            flags.push("--branch".to_owned());
        }
        if self.rules.quota.is_some() {
            flags.push("--quota".to_owned());
        }
        for path in self.on_host(&self.sandbox.write) {
            // A device or socket has no changes to undo.
            if !self.machine.is_dir(&path) && !self.machine.is_file(&path) {
                continue;
            }
            let mut consequence = "changes there are not logged and cannot be undone".to_owned();
            if !flags.is_empty() {
                consequence += &format!(", and these have no effect there: {}", flags.join(", "));
            }
            if self.site.top().starts_with(&path) && !self.site.is_tracked() {
                consequence += ". It gives no rights in the volume";
            }
            lines.push(self.about_outside(&path, &consequence));
        }
    }

    fn of_readable_outside(&self, lines: &mut Vec<String>) {
        let flags = self.hiding_flags();
        if flags.is_empty() {
            return;
        }
        let mut readable = self.on_host(&self.sandbox.read);
        let private = self.on_host(&[self.sandbox.homes.clone(), PRIVATE_DIRS.map(PathBuf::from).into()].concat());
        // The rest of the machine is readable without being named, and without a project the command starts here.
        if self.site.project().is_none()
            && let Some(here) = self.on_host(&[".".into()]).pop()
            && here.parent().is_some()
            && !self.machine.host.is_in_volume(&here)
            && !private.iter().chain(&readable).any(|dir| here.starts_with(dir))
        {
            readable.push(here);
        }
        let writable = self.on_host(&self.sandbox.write);
        let consequence = format!("the command can read it, and these have no effect there: {}", flags.join(", "));
        for path in readable {
            if self.machine.is_dir(&path) && !writable.iter().any(|dir| path.starts_with(dir)) {
                lines.push(self.about_outside(&path, &consequence));
            }
        }
    }

    fn of_other_mounts(&self, lines: &mut Vec<String>) {
        for pattern in self.rules.hide.iter().chain(&self.rules.read_only) {
            if let Ok(Pattern::Host(path)) = classify(pattern, self.site.top(), self.machine)
                && self.machine.canonical(&path).is_some_and(|path| self.machine.host.is_in_volume(&path))
            {
                let top = self.site.top().display();
                lines.push(format!(
                    "'{pattern}' is on another Nexus mount, and has no effect at {top}: name the file there"
                ));
            }
        }
    }

    /// Root's command has no capabilities, so it cannot change what another user owns.
    fn of_other_owners(&self, lines: &mut Vec<String>) {
        for RawPath(dir) in &self.scope.write {
            if let Some(stat) = self.machine.host.stat(dir)
                && stat.uid != 0
                && stat.mode & 0o022 == 0
            {
                lines.push(format!(
                    "{} belongs to user {}, and root's command has no right to change it: start `run` as that user",
                    dir.display(),
                    stat.uid
                ));
            }
        }
    }

    fn of_special_files(&self, lines: &mut Vec<String>) {
        let top = self.site.top();
        let is_in_view =
            |path: &Path| path.starts_with(top) && path != top && !self.plain.iter().any(|dir| path.starts_with(dir));
        for path in self.machine.mount_points.iter().filter(|path| is_in_view(path)).take(MAX_NAMED) {
            lines.push(format!(
                "{} is a mount point, which the command cannot enter: --plain {} allows it",
                path.display(),
                shell_word(path)
            ));
        }
        let special = special_files(top, self.machine).into_iter().filter(|file| is_in_view(&file.path));
        for SpecialFile { path, kind } in special.take(MAX_NAMED) {
            // A database has several files, and a server may replace its socket.
            let plain = path.parent().filter(|dir| *dir != top).unwrap_or(&path);
            lines.push(format!(
                "{} is {kind}, which the command cannot share with programs outside: --plain {} allows it",
                path.display(),
                shell_word(plain)
            ));
        }
    }

    fn of_repository(&self, lines: &mut Vec<String>) {
        let (machine, top) = (self.machine, self.site.top());
        let git_dir = GitLink::at(top, machine).map_or_else(|| top.join(".git"), |link| link.common);
        let config = git_dir.join("config");
        let config = machine.is_file(&config).then(|| machine.host.read(&config)).flatten().unwrap_or_default();
        for (key, known) in [("refStorage", ["files", "reftable"]), ("objectFormat", ["sha1", "sha256"])] {
            let Some(value) = config_value(&config, "extensions", key) else { continue };
            if !known.iter().any(|known| known.as_bytes() == value) {
                lines.push(format!(
                    "this repository has extensions.{key} = {}, which Nexus cannot read: the summary names no lost branch \
                     and no committed setting, and undo cannot set its refs back",
                    Printable(&value)
                ));
            }
        }
        let objects = git_dir.join("objects");
        let list = objects.join("info/alternates");
        let text = machine.is_file(&list).then(|| machine.host.read(&list)).flatten().unwrap_or_default();
        let named = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty() && !line.starts_with(b"#"));
        let named: Vec<_> = named.take(MAX_NAMED).map(|line| objects.join(OsStr::from_bytes(line))).collect();
        let Sandbox { read, read_if_present, write, homes, .. } = self.sandbox;
        for dir in self.on_host(&named) {
            let is_among = |dirs: &[PathBuf]| machine.all_canonical(dirs).iter().any(|above| dir.starts_with(above));
            let is_private = is_among(homes) || is_among(&PRIVATE_DIRS.map(PathBuf::from));
            if is_private && !is_among(read) && !is_among(read_if_present) && !is_among(write) {
                let dir = shell_word(&dir);
                lines.push(format!("git will lack the objects that this clone borrows: --read {dir} shows them"));
            }
        }
    }

    /// Network rules hide the host's Unix sockets, except for those in the given paths.
    fn of_sockets(&self, lines: &mut Vec<String>) {
        let mut dirs = self.machine.all_canonical(self.sandbox.read.iter().chain(&self.sandbox.write));
        dirs.retain(|path| self.machine.is_dir(path));
        if dirs.is_empty() {
            return;
        }
        for socket in self.machine.host.sockets() {
            if dirs.iter().any(|dir| socket.starts_with(dir)) {
                lines.push(format!("the network rules do not apply to the socket {}", socket.display()));
            }
        }
    }
}

struct SpecialFile {
    path: PathBuf,
    kind: &'static str,
}

/// Searches the top levels of a project.
fn special_files(top: &Path, machine: &Machine) -> Vec<SpecialFile> {
    let mut found = Vec::new();
    let mut dirs = VecDeque::from([top.to_owned()]);
    let mut budget = MAX_EXAMINED;
    while budget > 0
        && let Some(dir) = dirs.pop_front()
    {
        for Entry { path, kind } in machine.host.list(&dir, budget) {
            budget -= 1;
            match kind {
                FileType::Directory if NOT_EXAMINED.iter().any(|name| path.ends_with(name)) => {}
                FileType::Directory if !machine.mount_points.contains(&path) => dirs.push_back(path),
                FileType::Socket | FileType::Fifo => found.push(SpecialFile { path, kind: "a socket or named pipe" }),
                FileType::RegularFile if path.as_os_str().as_encoded_bytes().ends_with(b"-shm") => {
                    found.push(SpecialFile { path, kind: "the shared memory of an open SQLite database" });
                }
                _ => {}
            }
        }
    }
    found
}

/// The flags of the patterns that match at every depth. The others say themselves where they apply.
fn labels<'a>(flag: &str, patterns: impl Iterator<Item = &'a String>) -> Vec<String> {
    let general = patterns.filter(|pattern| !pattern.starts_with('/'));
    let mut labels: Vec<_> = general.map(|pattern| format!("{flag} '{pattern}'")).collect();
    if labels.len() > MAX_LABELS {
        labels.splice(MAX_LABELS.., ["...".to_owned()]);
    }
    labels
}
