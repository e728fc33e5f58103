//! Fills the empty home directory of a run as its preset says.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use nexus_control::PrivateFolder;
use nexus_errors::CodedResult;
use nexus_sandbox::{Bind, FileCopy, seems_secret};

use super::additions::{Additions, in_place};
use super::paths::HostPaths;
use crate::creation::Creation;
use crate::machine::{GitSetting, Machine};
use crate::preset::{Settings, absolute};
use crate::site::Site;

/// The variables that name certificates, which may be in the home directory.
const CERTIFICATE_VARIABLES: [&str; 8] = [
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "NODE_EXTRA_CA_CERTS",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "CARGO_HTTP_CAINFO",
    "PIP_CERT",
];
/// Settings that name package mirrors. They are copied unless they seem to hold a secret.
const PACKAGE_SETTINGS: [&str; 4] = [".npmrc", ".config/pip/pip.conf", ".pip/pip.conf", ".config/uv/uv.toml"];
/// The settings of git that pass. The others may hold credentials, or need programs and keys that the sandbox lacks.
const GIT_KEYS: &str = r"^(user\.(name|email)|init\.defaultbranch|core\.(autocrlf|excludesfile)|pull\.(rebase|ff))$";

#[derive(Default)]
pub struct Home {
    pub additions: Additions,
    pub logins: Vec<LoginFile>,
    /// A directory in the view that the command must be able to see, because a cache is mounted on it.
    pub mount_point_in_view: Option<PathBuf>,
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
    pub command: &'a [OsString],
    /// The command's variables.
    pub env: &'a BTreeMap<OsString, OsString>,
    pub host: &'a HostPaths,
    pub site: &'a Site,
    pub machine: &'a Machine,
}

impl HomePlanner<'_> {
    pub fn plan(&self) -> CodedResult<Home> {
        let dir = absolute("~".as_ref(), self.machine)?;
        let mut home = Home::default();
        home.additions.read_if_present = [self.all_absolute(&self.settings.install)?, self.programs(&dir)].concat();
        self.add_caches_and_state(&dir, &mut home.additions)?;
        // Of two copies at one path the later counts, so the generated files come before the preset's own.
        self.add_git_identity(&dir, &mut home.additions);
        self.add_pnpm_store(&dir, &mut home);
        self.add_copies(&dir, &mut home.additions)?;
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

    /// The directories of `PATH` with their npm prefixes, the command's own installation, and certificates.
    fn programs(&self, home: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for dir in self.machine.search_path() {
            paths.extend([dir.with_file_name("lib").join("node_modules"), dir]);
        }
        if let Some(program) = self.command.first() {
            paths.extend(self.machine.installation(program));
        }
        paths.extend(self.machine.program.clone());
        paths.extend(CERTIFICATE_VARIABLES.iter().filter_map(|name| self.env.get(OsStr::new(name))).map(PathBuf::from));
        paths.retain(|path| path.is_absolute() && !home.starts_with(path));
        paths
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

    fn add_copies(&self, home: &Path, additions: &mut Additions) -> CodedResult<()> {
        for path in self.all_absolute(&self.settings.copy)? {
            if let Some(content) = self.machine.host.read(&path) {
                additions.copies.push(FileCopy { path, content });
            }
        }
        for path in PACKAGE_SETTINGS.map(|name| home.join(name)) {
            if let Some(content) = self.machine.host.read(&path)
                && str::from_utf8(&content).is_ok_and(|text| !seems_secret(text))
            {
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

    fn add_git_identity(&self, home: &Path, additions: &mut Additions) {
        let project = self.project();
        // It runs outside the sandbox, so it must not be a program that an earlier command has left.
        let Some(git) = self.machine.find_program("git".as_ref()).filter(|git| !git.starts_with(&project)) else {
            return;
        };
        let Some(settings) = self.machine.host.git_settings(&git, &project, GIT_KEYS) else { return };
        let mut text = String::new();
        for GitSetting { section, name, value } in settings {
            if name == "excludesfile"
                && let Ok(path) = absolute(value.as_ref(), self.machine)
                && self.machine.is_file(&path)
            {
                additions.read_if_present.push(path);
            }
            let quoted = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            text += &format!("[{section}]\n\t{name} = \"{quoted}\"\n");
        }
        additions.copies.push(FileCopy { path: home.join(".gitconfig"), content: text.into_bytes() });
    }

    /// pnpm records the path of its store in `node_modules`, and refuses to work with another. So the run's store must have
    /// the path of the owner's: in the home directory, or else as high as it can be on the project's file system.
    fn add_pnpm_store(&self, dir: &Path, home: &mut Home) {
        let machine = self.machine;
        if machine.find_program("pnpm".as_ref()).is_none() {
            return;
        }
        let project = self.project();
        let device = |path: &Path| machine.host.stat(path).map(|stat| stat.device);
        let store = if device(&project) == device(dir) {
            let data = machine.path_variable("XDG_DATA_HOME").unwrap_or_else(|| dir.join(".local/share"));
            machine.path_variable("PNPM_HOME").unwrap_or_else(|| data.join("pnpm")).join("store")
        } else {
            let is_usable = |dir: &&Path| device(dir) == device(&project) && machine.host.may_write(dir);
            let store = project.ancestors().filter(is_usable).last().unwrap_or(&project).join(".pnpm-store");
            if !machine.exists(&project.join("package.json")) || store.starts_with(&project) || machine.is_file(&store)
            {
                return;
            }
            home.additions.creations.push(Creation::dir(store.clone()).optional());
            if store.starts_with(self.site.top()) {
                home.mount_point_in_view = Some(store.clone());
            }
            store
        };
        let quoted = serde_json::json!(store.to_string_lossy());
        for (name, content) in
            [("rc", format!("store-dir={quoted}\n")), ("config.yaml", format!("storeDir: {quoted}\n"))]
        {
            home.additions
                .copies
                .push(FileCopy { path: dir.join(".config/pnpm").join(name), content: content.into_bytes() });
        }
        self.add_cache(store, dir, &mut home.additions);
    }
}
