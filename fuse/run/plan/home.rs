//! Fills the empty home directory of a run as its preset says.

use std::path::{Path, PathBuf};

use nexus_control::PrivateFolder;
use nexus_errors::CodedResult;
use nexus_sandbox::{Bind, FileCopy};

use super::additions::{Additions, in_place};
use super::paths::HostPaths;
use crate::creation::Creation;
use crate::machine::Machine;
use crate::preset::{Settings, absolute};
use crate::site::Site;

#[derive(Default)]
pub struct Home {
    pub additions: Additions,
    pub logins: Vec<LoginFile>,
}

/// A file that is written back from the run's home directory to the user's.
pub struct LoginFile {
    pub path: PathBuf,
    /// The keys that are written back, unless the whole file is.
    pub keys: Option<Vec<String>>,
    /// What the run starts with.
    pub content: Vec<u8>,
}

/// What a home directory depends on.
pub struct HomePlanner<'a> {
    pub settings: &'a Settings,
    pub host: &'a HostPaths,
    pub site: &'a Site,
    pub machine: &'a Machine,
}

impl HomePlanner<'_> {
    pub fn plan(&self) -> CodedResult<Home> {
        let dir = absolute("~".as_ref(), self.machine)?;
        let mut home = Home::default();
        home.additions.read_if_present = self.all_absolute(&self.settings.install)?;
        self.add_caches_and_state(&dir, &mut home.additions)?;
        self.add_copies(&mut home.additions)?;
        for typed in &self.settings.keep {
            self.add_login(typed, None, &mut home)?;
        }
        for (typed, keys) in &self.settings.keep_keys {
            self.add_login(typed, Some(keys.clone()), &mut home)?;
        }
        Ok(home)
    }

    fn all_absolute(&self, paths: &[PathBuf]) -> CodedResult<Vec<PathBuf>> {
        paths.iter().map(|path| absolute(path, self.machine)).collect()
    }

    /// The project. For that of a server it is a path that stands for it, and that this machine does not have.
    fn project(&self) -> PathBuf {
        let project = self.site.project_or_top();
        match self.site.remote() {
            Some(remote) => {
                Path::new("/nonexistent").join(&remote.servers).iter().chain(project.iter().skip(1)).collect()
            }
            None => project.to_owned(),
        }
    }

    /// Whether the user has made a path writable, and so wants the real one there.
    fn is_given(&self, path: &Path) -> bool {
        let Some(resolved) = self.machine.resolve_parents(path) else { return false };
        self.machine.all_canonical(&self.host.write).iter().any(|dir| resolved.path.starts_with(dir))
    }

    /// Whether a cache at `dir` would cover the view or a path that the user has given.
    fn would_cover(&self, dir: &Path) -> bool {
        let dir = self.machine.canonical_or_same(dir);
        let mut shown = self.host.read.iter().chain(&self.host.write).map(PathBuf::as_path).chain([self.site.top()]);
        shown.any(|path| self.machine.canonical_or_same(path).starts_with(&dir))
    }

    fn add_caches_and_state(&self, home: &Path, additions: &mut Additions) -> CodedResult<()> {
        for target in self.all_absolute(&self.settings.cache)? {
            if !self.is_given(&target) && !self.would_cover(&target) {
                self.add_cache(target, home, additions);
            }
        }
        for typed in &self.settings.state {
            let path = absolute(typed.as_ref(), self.machine)?;
            let creation =
                if typed.ends_with('/') { Creation::dir(path.clone()) } else { Creation::file(path.clone()) };
            additions.creations.push(creation.private());
            additions.binds.push(in_place(path));
        }
        // An earlier command may have left links in a cache, so no mount point is looked for in one.
        additions.binds.sort_by(|a, b| a.target.cmp(&b.target));
        additions.binds.dedup_by(|inner, outer| inner.target.starts_with(&outer.target));
        Ok(())
    }

    /// Shows a directory at `target` that only the runs of this project share.
    fn add_cache(&self, target: PathBuf, home: &Path, additions: &mut Additions) {
        let top = self.machine.path_variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));
        let source =
            top.join("nexus/projects").join(PrivateFolder::key(&self.project())).join(PrivateFolder::key(&target));
        additions.creations.push(Creation::dir(source.clone()).private());
        additions.binds.push(Bind { source, target });
    }

    fn add_copies(&self, additions: &mut Additions) -> CodedResult<()> {
        for path in self.all_absolute(&self.settings.copy)? {
            if let Some(content) = self.machine.host.read(&path) {
                additions.copies.push(FileCopy { path, content });
            }
        }
        Ok(())
    }

    fn add_login(&self, typed: &Path, keys: Option<Vec<String>>, home: &mut Home) -> CodedResult<()> {
        let path = absolute(typed, self.machine)?;
        if self.is_given(&path) {
            return Ok(());
        }
        let content = self.machine.host.read(&path);
        if let Some(content) = content.clone() {
            home.additions.copies.push(FileCopy { path: path.clone(), content });
        }
        home.logins.push(LoginFile { path, keys, content: content.unwrap_or_default() });
        Ok(())
    }
}
