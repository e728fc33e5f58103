//! [`Access`]: which paths of the host a preset may follow and show of its own accord.

use std::path::{Path, PathBuf};

use nexus_control::PrivateFolder;
use nexus_errors::CodedResult;
use nexus_sandbox::is_system_path;

use crate::machine::Machine;
use crate::plan::Inputs;
use crate::plan::paths::HostPaths;
use crate::policy::Policy;
use crate::preset::{Settings, absolute};
use crate::site::Site;

/// The folders in the home directory that all programs share, each after the variable that relocates it.
const XDG_FOLDERS: [(&str, &str); 4] = [
    ("XDG_CONFIG_HOME", ".config"),
    ("XDG_CACHE_HOME", ".cache"),
    ("XDG_DATA_HOME", ".local/share"),
    ("XDG_STATE_HOME", ".local/state"),
];
/// The rest of the home directory is hidden too. These stay hidden whatever leads to them.
const SECRET_STORES: [&str; 14] = [
    ".ssh",
    ".gnupg",
    ".aws",
    ".azure",
    ".kube",
    ".netrc",
    ".pypirc",
    ".git-credentials",
    ".password-store",
    ".docker/config.json",
    ".config/gh/hosts.yml",
    ".config/gcloud",
    ".config/git/credentials",
    ".local/share/keyrings",
];
const MAX_TEXT_BYTES: u64 = 1 << 20;

pub(crate) struct Access<'a> {
    pub machine: &'a Machine,
    pub policy: &'a Policy,
    pub settings: &'a Settings,
    pub site: &'a Site,
    pub home: PathBuf,
    /// For that of a server it is a path that stands for it, and that this machine does not have.
    pub project: PathBuf,
    pub has_network_rules: bool,
    // All of the following are canonical.
    pub real_home: PathBuf,
    pub stores: Vec<PathBuf>,
    /// The paths of `--read` and `--write`, and the preset's `state`.
    pub given: Vec<PathBuf>,
    hidden: Vec<PathBuf>,
    writable: Vec<PathBuf>,
    shared: Vec<PathBuf>,
    caches: PathBuf,
}

impl<'a> Access<'a> {
    pub(super) fn new(inputs: &'a Inputs, settings: &'a Settings, host: &HostPaths) -> CodedResult<Access<'a>> {
        let Inputs { policy, site, machine, .. } = inputs;
        let home = absolute("~".as_ref(), machine)?;
        let caches = machine.path_variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));
        let caches = machine.canonical_or_same(&caches.join("nexus/projects"));
        let mut writable = machine.all_canonical(&host.write);
        for typed in &settings.state {
            writable.extend(machine.canonical(&absolute(typed.as_ref(), machine)?));
        }
        let given = [machine.all_canonical(&host.read), writable.clone()].concat();
        writable.extend([site.top().to_owned(), caches.clone()]);
        let project = site.project_identity();
        Ok(Access {
            machine,
            policy,
            settings,
            site,
            project,
            has_network_rules: inputs.containment().iter().any(|one| one.network.is_some()),
            real_home: machine.canonical_or_same(&home),
            home,
            stores: secret_stores(machine),
            given,
            hidden: machine.all_canonical(&host.hide),
            writable,
            shared: shared_folders(machine),
            caches,
        })
    }

    pub(super) fn cache_of(&self, project: &Path) -> PathBuf {
        self.caches.join(PrivateFolder::key(project))
    }

    /// Where the user's programs look for what is by default at a path such as `~/.config/pip`.
    pub(super) fn relocated(&self, path: &Path) -> PathBuf {
        for (variable, folder) in XDG_FOLDERS {
            if let Ok(rest) = path.strip_prefix(self.home.join(folder))
                && let Some(dir) = self.machine.path_variable(variable)
            {
                return dir.iter().chain(rest).collect();
            }
        }
        path.to_owned()
    }

    /// Whether the user has asked for the real file.
    pub(super) fn is_given(&self, path: &Path) -> bool {
        is_in(&self.machine.canonical_or_same(path), &self.given)
    }

    pub(super) fn is_hidden(&self, path: &Path) -> bool {
        is_in(&self.machine.canonical_or_same(path), &self.hidden)
    }

    pub(super) fn is_system(&self, canonical: &Path) -> bool {
        is_system_path(canonical) && !canonical.starts_with(&self.real_home)
    }

    /// Whether this run can change a canonical path.
    pub(super) fn is_writable(&self, path: &Path) -> bool {
        is_in(path, &self.writable)
    }

    /// Whether a run of this or another project may have written a canonical path.
    pub(super) fn may_be_planted(&self, path: &Path) -> bool {
        let mut dirs = path.ancestors().skip(1).take_while(|dir| !self.real_home.starts_with(dir));
        self.is_writable(path) || dirs.any(|dir| self.machine.host.stat(&self.cache_of(dir)).is_some())
    }

    /// Whether a canonical path is, or contains, the home directory or a folder that all programs share.
    pub(super) fn is_shared(&self, path: &Path) -> bool {
        self.shared.iter().chain([&self.caches]).any(|dir| dir.starts_with(path))
    }

    /// The canonical path, unless a run may have chosen where it leads.
    pub(super) fn follow(&self, path: &Path) -> Option<PathBuf> {
        if !path.is_absolute() {
            return None;
        }
        let resolved = self.machine.host.resolve(path).ok()?;
        let is_planted = resolved.links.iter().any(|(link, _)| self.may_be_planted(link));
        (!is_planted).then_some(resolved.path)
    }

    /// The canonical path, if it may be shown with all that it contains.
    pub(super) fn showable(&self, path: &Path) -> Option<PathBuf> {
        self.follow(path).filter(|path| !self.is_shared(path) && !self.is_writable(path) && !is_in(path, &self.stores))
    }

    /// Reads a small regular file.
    pub(super) fn text(&self, path: &Path) -> Option<String> {
        let path = self.follow(path)?;
        if !self.machine.is_file(&path) || self.machine.host.stat(&path)?.size_bytes > MAX_TEXT_BYTES {
            return None;
        }
        Some(String::from_utf8_lossy(&self.machine.host.read(&path)?).into_owned())
    }
}

pub(crate) fn is_in(path: &Path, dirs: &[PathBuf]) -> bool {
    dirs.iter().any(|dir| path.starts_with(dir))
}

/// The last component, or nothing if that is no text.
pub(super) fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The canonical paths of the user's keys and logins.
pub(crate) fn secret_stores(machine: &Machine) -> Vec<PathBuf> {
    let mut paths: Vec<_> = machine.home.iter().flat_map(|home| SECRET_STORES.map(|name| home.join(name))).collect();
    paths.extend(machine.path_variable("GNUPGHOME"));
    let mut stores = machine.all_canonical(&paths);
    stores.retain(|path| !is_shared_folder(path, machine));
    stores
}

/// Whether a canonical path is, or contains, the home directory or a folder that all programs share.
pub(crate) fn is_shared_folder(path: &Path, machine: &Machine) -> bool {
    shared_folders(machine).iter().any(|dir| dir.starts_with(path))
}

fn shared_folders(machine: &Machine) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::from("/tmp"), "/run".into()];
    paths.extend(machine.path_variable("XDG_RUNTIME_DIR"));
    paths.extend(XDG_FOLDERS.iter().filter_map(|(variable, _)| machine.path_variable(variable)));
    if let Some(home) = &machine.home {
        paths.extend([home.clone(), home.join(".local")]);
        paths.extend(XDG_FOLDERS.map(|(_, folder)| home.join(folder)));
    }
    machine.all_canonical(&paths)
}
