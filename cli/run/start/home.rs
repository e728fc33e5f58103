//! [`OpenHome`]: the home directory of a run under a preset, from before its sandbox exists until after it has ended.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use nexus_client::notice::{shell_word, warn};
use nexus_control::format::size;
use nexus_errors::{CodedResult, Context};
use nexus_sandbox::relay::secrets::Interceptor;
use nexus_sandbox::{Monitor, Sandbox};

use super::logins::Logins;
use crate::home::downloads;
use crate::home::run_dir::{RunDir, Saved};
use crate::plan::LastingHome;

/// The most paths that a line names.
const MAX_NAMED: usize = 5;
/// So many kept files delay a run by a second or more.
const MANY_ENTRIES: usize = 20_000;

pub(crate) struct OpenHome {
    plan: LastingHome,
    dir: RunDir,
    logins: Logins,
    answer_error: Option<io::Error>,
}

impl OpenHome {
    /// Gives the sandbox its folder. From here on, nothing is removed from the project's caches.
    pub(super) fn open(mut plan: LastingHome, sandbox: &mut Sandbox) -> CodedResult<OpenHome> {
        let dir = new_dir(&plan).with_context(|| format!("cannot create a folder in {}", plan.store.dir.display()))?;
        if plan.layout.is_some() {
            sandbox.home_source = Some(dir.home());
        }
        let logins = Logins::new(std::mem::take(&mut plan.logins), plan.stores.login_lock());
        Ok(OpenHome { plan, dir, logins, answer_error: None })
    }

    /// Adds the files of earlier runs. The sandbox must be built, and its command not yet started.
    pub(super) fn restore(&self) -> CodedResult<()> {
        let Some(layout) = &self.plan.layout else { return Ok(()) };
        let folder = self.plan.store.dir.display();
        let restored = self.plan.store.lock().and_then(|_lock| self.dir.restore(layout.clone()));
        let count = restored.with_context(|| format!("cannot show the files that earlier runs left in {folder}"))?;
        if count > MANY_ENTRIES {
            warn(&format!("{count} files of earlier runs slow down each start: move or delete them in {folder}"));
        }
        Ok(())
    }

    pub(super) fn follow(&mut self, monitor: &Monitor, interceptor: Option<&Interceptor>) {
        self.logins.follow(monitor, interceptor);
        for file in &mut self.plan.answers {
            if let Some(content) = monitor.home_file(&file.path)
                && let Err(error) = file.follow(content)
            {
                self.answer_error = Some(error);
            }
        }
    }

    /// Keeps what the command has written. Returns the lines for the summary.
    pub(super) fn close(self) -> Vec<String> {
        let OpenHome { plan, dir, logins, answer_error } = self;
        let mut lines = logins.finish();
        lines.extend(answer_error.map(|error| format!("cannot save your answers to the agent's questions: {error}")));
        match plan.store.lock().and_then(|_lock| dir.save()) {
            Ok(mut saved) => {
                for paths in saved.inactive.values_mut() {
                    paths.retain(|path| !plan.answers.iter().any(|file| file.is_answered && file.path == *path));
                }
                lines.extend(describe(&saved, "the command"));
            }
            Err(error) => lines.push(set_aside(&dir, &error)),
        }
        if let Some(limit_bytes) = plan.download_limit_bytes {
            match downloads::trim(&plan.stores, &plan.store, limit_bytes) {
                Ok(0) => {}
                Ok(bytes) => lines.push(format!(
                    "removed {} of cached downloads, to stay within the preset's download_limit of {}",
                    size(bytes),
                    size(limit_bytes)
                )),
                Err(error) => {
                    lines.push(format!("cannot trim the caches in {}: {error}", plan.stores.caches.display()))
                }
            }
        }
        lines
    }
}

fn new_dir(plan: &LastingHome) -> io::Result<RunDir> {
    let store = &plan.store;
    let _lock = store.lock()?;
    let old = store.record()?;
    let mut record = old.clone();
    record.project.clone_from(&plan.record.project);
    record.downloads.extend(plan.record.downloads.iter().cloned());
    record.lasting.extend(plan.record.lasting.iter().cloned());
    if record != old {
        store.write_record(&record)?;
    }
    for dir in RunDir::abandoned(store)? {
        let lines = match dir.save() {
            Ok(saved) => describe(&saved, "a run that was killed"),
            Err(error) => vec![set_aside(&dir, &error)],
        };
        for line in lines {
            warn(&line);
        }
    }
    RunDir::create(store)
}

fn set_aside(dir: &RunDir, error: &io::Error) -> String {
    format!("cannot keep all of a run's home directory: {error}. The rest is in {}", dir.set_aside().display())
}

fn describe(saved: &Saved, writer: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for (folder, paths) in &saved.work {
        lines.push(format!(
            "{writer} wrote {} outside the project. Your own files are unchanged: only this project's runs see that, and it is kept in {}",
            names(paths),
            folder.display()
        ));
        // The flag takes only a path that exists.
        let existing: BTreeSet<_> = paths.iter().filter_map(|path| path.ancestors().find(|dir| dir.exists())).collect();
        for dir in existing.into_iter().take(MAX_NAMED) {
            let mut line = format!("--write {} would write there directly", shell_word(dir));
            if !paths.contains(dir) {
                line += ", but opens all of it: it is safer to create the new path first, and give only that";
            }
            lines.push(line);
        }
    }
    for (folder, paths) in &saved.inactive {
        if !paths.is_empty() {
            lines.push(format!(
                "{writer} changed {} for one run only. Its version is kept in {}",
                names(paths),
                folder.display()
            ));
        }
    }
    if let Some(folder) = &saved.removed {
        lines.push(format!(
            "{writer} deleted files that earlier runs left outside the project. They are in {}",
            folder.display()
        ));
    }
    for (folder, paths) in &saved.displaced {
        lines.push(format!("another run also wrote {}. Its version is kept in {}", names(paths), folder.display()));
    }
    lines
}

fn names(paths: &BTreeSet<PathBuf>) -> String {
    let named: Vec<_> = paths.iter().take(MAX_NAMED).map(shell_word).collect();
    match paths.len() - named.len() {
        0 => named.join(", "),
        rest => format!("{} and {rest} more", named.join(", ")),
    }
}
