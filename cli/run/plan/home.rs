//! Fills the empty home directory of a run as its preset says.

use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_control::PrivateFolder;
use nexus_errors::CodedResult;
use nexus_sandbox::{Bind, FileCopy};

use super::additions::{Additions, in_place};
use super::flags::{Flags, forms, is_within};
use super::paths::HostPaths;
use super::project_names;
use crate::creation::Creation;
use crate::home::answers::AnswerFile;
use crate::home::store::{Store, Stores};
use crate::machine::Machine;
use crate::preset::{PROJECT, Settings, absolute};
use crate::site::Site;

/// The most entries of a directory that a `*` is matched with.
const MAX_LISTED: usize = 10_000;

#[derive(Default)]
pub(crate) struct Home {
    pub additions: Additions,
    pub files: AgentFiles,
    /// The parts of `state` that the user has made read-only.
    pub read: Vec<PathBuf>,
    pub warnings: Vec<String>,
}

/// The user's files of which the agent gets copies.
#[derive(Default)]
pub(crate) struct AgentFiles {
    /// The path that stands for the project.
    pub project: PathBuf,
    /// Those that may name hooks and other programs.
    pub settings: Vec<PathBuf>,
    pub logins: Vec<LoginFile>,
    pub answers: Vec<AnswerFile>,
}

/// A file that is written back from the run's home directory to the user's.
pub(crate) struct LoginFile {
    pub path: PathBuf,
    /// The keys that are written back, unless the whole file is.
    pub keys: Option<Vec<String>>,
    /// What the run starts with.
    pub content: Vec<u8>,
    /// What it starts with instead, if the hook for prompts is in this file.
    pub with_hook: Option<Vec<u8>>,
}

/// What a home directory depends on.
pub(crate) struct HomePlanner<'a> {
    pub settings: &'a Settings,
    pub host: &'a HostPaths,
    pub flags: &'a Flags<'a>,
    pub site: &'a Site,
    pub machine: &'a Machine,
}

/// Creates `path` as a directory if the preset's entry ends in a slash.
fn creation(typed: &str, path: PathBuf) -> Creation {
    if typed.ends_with('/') { Creation::dir(path).private() } else { Creation::file(path).private() }
}

impl HomePlanner<'_> {
    pub(super) fn plan(&self) -> CodedResult<Home> {
        let dir = absolute("~".as_ref(), self.machine)?;
        let mut home = Home::default();
        home.additions.read_if_present = self.all_absolute(&self.settings.install)?;
        home.files.project = self.site.project_identity();
        let store = Stores::of_user(self.machine)?.of_project(&home.files.project);
        self.add_caches_and_state(&dir, &store, &mut home)?;
        home.files.settings = self.copied_paths()?;
        self.add_copies(&mut home.additions)?;
        for typed in &self.settings.keep {
            self.add_login(typed, None, &mut home)?;
        }
        for (typed, keys) in &self.settings.keep_keys {
            self.add_login(typed, Some(keys.clone()), &mut home)?;
        }
        self.add_answers(&store, &mut home)?;
        self.yield_to_flags(&mut home);
        Ok(home)
    }

    fn all_absolute(&self, paths: &[PathBuf]) -> CodedResult<Vec<PathBuf>> {
        paths.iter().map(|path| absolute(path, self.machine)).collect()
    }

    /// Whether the user has made a path writable, and so wants the real one there.
    fn is_given(&self, path: &Path) -> bool {
        is_within(path, &self.machine.all_canonical(&self.host.write), self.machine)
    }

    /// Whether a cache at `dir` would cover the view or a path that the user has given.
    fn would_cover(&self, dir: &Path) -> bool {
        let dir = self.machine.canonical_or_same(dir);
        let mut shown = self.host.read.iter().chain(&self.host.write).map(PathBuf::as_path).chain([self.site.top()]);
        shown.any(|path| self.machine.canonical_or_same(path).starts_with(&dir))
    }

    fn add_caches_and_state(&self, dir: &Path, store: &Store, home: &mut Home) -> CodedResult<()> {
        let caches = [self.all_absolute(&self.settings.cache)?, self.all_absolute(&self.settings.downloads)?].concat();
        for target in caches {
            if !self.is_given(&target) && !self.would_cover(&target) {
                self.add_cache(target, dir, &mut home.additions);
            }
        }
        for typed in &self.settings.state {
            for path in self.state_paths(typed, &mut home.warnings)? {
                if self.flags.hides(&path) || self.flags.shows_only_to_read(&path) {
                    continue;
                }
                if self.flags.protects(&path) {
                    home.additions.read_if_present.push(path);
                    continue;
                }
                home.read.extend(self.flags.protected_in(&path));
                home.additions.creations.push(creation(typed, path.clone()));
                home.additions.binds.push(in_place(path));
            }
        }
        let additions = &mut home.additions;
        for typed in &self.settings.history {
            let target: PathBuf = absolute(typed.as_ref(), self.machine)?.components().collect();
            let mut shown = additions.binds.iter().map(|bind| &bind.target).chain(&additions.read_if_present);
            // Without a mount of its own, it lasts as the other files of the home directory do.
            if self.is_given(&target) || self.would_cover(&target) || shown.any(|path| path.starts_with(&target)) {
                continue;
            }
            // Release 0.2.0 kept conversations among the caches. Those that it has left there are used in place.
            let mut source = store.cache_dir.join(PrivateFolder::key(&target));
            if self.machine.host.list(&source, 1).is_empty() || self.machine.exists(&store.history(&target)) {
                source = store.history(&target);
            }
            additions.creations.push(creation(typed, source.clone()));
            additions.binds.push(Bind { source, target });
        }
        // An earlier command may have left links in a cache, so no mount point is looked for in one.
        additions.binds.sort_by(|a, b| a.target.cmp(&b.target));
        additions.binds.dedup_by(|inner, outer| inner.target.starts_with(&outer.target));
        Ok(())
    }

    /// The paths that an entry of `state` stands for.
    fn state_paths(&self, typed: &str, warnings: &mut Vec<String>) -> CodedResult<Vec<PathBuf>> {
        if !typed.contains(PROJECT) {
            return Ok(vec![absolute(typed.as_ref(), self.machine)?]);
        }
        // The projects of all servers have the same few paths, which say nothing about the user's own.
        if self.site.remote().is_some() {
            return Ok(Vec::new());
        }
        let mut paths = Vec::new();
        for dir in project_names::dirs(self.site, self.machine) {
            let path = absolute(typed.replace(PROJECT, &project_names::slug(&dir)).as_ref(), self.machine)?;
            // A run that had the folders of all projects may have left it.
            if forms(&path, self.machine).len() == 1 {
                paths.push(path);
            } else if !self.flags.decide(&path) {
                let path = shell_word(&path);
                warnings.push(format!("{path} is a link, which the preset does not follow: --write {path} would"));
            }
        }
        Ok(paths)
    }

    /// The paths of `copy`. A `*` in a file's name stands for any text.
    fn copied_paths(&self) -> CodedResult<Vec<PathBuf>> {
        let name_of = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut paths = Vec::new();
        for path in self.all_absolute(&self.settings.copy)? {
            let name = name_of(&path);
            let (Some(dir), Some((start, end))) = (path.parent(), name.split_once('*')) else {
                paths.push(path);
                continue;
            };
            for entry in self.machine.host.list(&self.machine.canonical_or_same(dir), MAX_LISTED) {
                let name = name_of(&entry.path);
                if name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)) {
                    paths.push(dir.join(name));
                }
            }
        }
        Ok(paths)
    }

    fn add_answers(&self, store: &Store, home: &mut Home) -> CodedResult<()> {
        let dirs = project_names::dirs(self.site, self.machine);
        for (typed, keys) in &self.settings.answers {
            let path = absolute(typed, self.machine)?;
            // The user's own preset may share the whole file.
            let is_kept = home.files.logins.iter().any(|login| login.path == path && login.keys.is_none());
            let is_state = home.additions.binds.iter().any(|bind| path.starts_with(&bind.target));
            if is_kept || is_state || self.is_given(&path) || self.flags.decide(&path) {
                continue;
            }
            let Some(file) = AnswerFile::plan(&path, keys, &dirs, store, self.machine) else {
                home.warnings.push(format!("cannot parse {}, so answers in it last only for this run", path.display()));
                continue;
            };
            for login in home.files.logins.iter_mut().filter(|login| login.path == path) {
                login.content.clone_from(&file.content);
            }
            if !file.content.is_empty() {
                home.additions.copies.retain(|copy| copy.path != path);
                home.additions.copies.push(FileCopy { path, content: file.content.clone() });
            }
            home.files.answers.push(file);
        }
        Ok(())
    }

    /// Drops what the preset has at the paths about which a flag decides.
    fn yield_to_flags(&self, home: &mut Home) {
        let flags = self.flags;
        let Additions { binds, copies, read_if_present, .. } = &mut home.additions;
        let mut unwritable = Vec::new();
        for bind in binds.extract_if(.., |bind| bind.source != bind.target && flags.decide(&bind.target)) {
            unwritable.extend(flags.shows_only_to_read(&bind.target).then_some(bind.target));
        }
        for login in home.files.logins.extract_if(.., |login| flags.decide(&login.path) || flags.protects(&login.path))
        {
            unwritable.extend(flags.shows_only_to_read(&login.path).then_some(login.path));
        }
        for copy in copies.extract_if(.., |copy| flags.decide(&copy.path)) {
            // The flag may name the folder by another path, and the program needs the links of this one.
            let dir = copy.path.parent().filter(|dir| flags.shows(&self.machine.canonical_or_same(dir)));
            read_if_present.extend(dir.map(Path::to_owned));
        }
        if !unwritable.is_empty() {
            let paths: Vec<_> = unwritable.iter().map(shell_word).collect();
            home.warnings
                .push(format!("--read overrides the preset, so the command cannot write {}", paths.join(", ")));
        }
    }

    /// Shows a directory at `target` that only the runs of this project share.
    fn add_cache(&self, target: PathBuf, home: &Path, additions: &mut Additions) {
        let top = self.machine.path_variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));
        let source = top
            .join("nexus/projects")
            .join(PrivateFolder::key(&self.site.project_identity()))
            .join(PrivateFolder::key(&target));
        additions.creations.push(Creation::dir(source.clone()).private());
        additions.binds.push(Bind { source, target });
    }

    fn add_copies(&self, additions: &mut Additions) -> CodedResult<()> {
        for path in self.copied_paths()? {
            if let Some(content) = self.machine.host.read(&path) {
                additions.copies.push(FileCopy { path, content });
            }
        }
        Ok(())
    }

    fn add_login(&self, typed: &Path, keys: Option<Vec<String>>, home: &mut Home) -> CodedResult<()> {
        let path = absolute(typed, self.machine)?;
        if keys.is_some() {
            home.files.settings.push(path.clone());
        }
        if self.is_given(&path) {
            return Ok(());
        }
        let content = self.machine.host.read(&path);
        if let Some(content) = content.clone() {
            home.additions.copies.push(FileCopy { path: path.clone(), content });
        }
        home.files.logins.push(LoginFile { path, keys, content: content.unwrap_or_default(), with_hook: None });
        Ok(())
    }
}
