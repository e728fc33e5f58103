//! The paths that stand for a server's files on this machine.

use std::path::{Component, Path, PathBuf};

/// Where the command sees the files of a server.
    pub at: Option<PathBuf>,
    /// The mount options for the files of a server.
    pub mount_options: Vec<String>,
}

pub struct Policy {
    pub command: Vec<OsString>,
    /// The flags, over the profile, over the preset.
    pub rules: Rules,
    /// The project's saved grants, once they have been added to `rules`.
    pub saved: Grants,
    /// The flags over the profile, without the preset.
    pub own_rules: Rules,
    /// The agent's name, by default that of the preset.
    pub agent: String,
    pub detach: Option<String>,
    pub acp: Option<bool>,
    /// What the preset has besides rules.
    pub preset: Option<Settings>,
    /// The patterns that the user has not asked for, and that come from the preset alone.
    pub preset_patterns: Vec<String>,
    /// The preset's writable directories that do not exist yet, each as it is written and as a canonical path.
    pub missing_dirs: Vec<PathBuf>,
    /// The values that `--lift` takes.
    pub liftable: Vec<String>,
    /// Those that would change anything: no flag lifts or repeats them.
    pub worth_lifting: Vec<String>,
    /// The flags alone.
    pub flags: Rules,
    /// Empty until the project has been read.
    pub secrets: RunSecrets,
}

/// What follows from `--secret`, `--allow-push` and `--mask`.
#[derive(Default)]
pub struct RunSecrets {
    pub rules: SecretRules,
    pub(crate) sources: SecretSources,
    /// The canonical paths of the files that the daemon masks.
    pub masked: Vec<PathBuf>,
}

/// Where the command sees the files of a server, unless `--at` says otherwise.
pub(crate) const DEFAULT_TOP: &str = "/work";

/// Returns a path that stands for a server's directory on this machine, which has no such path. It is the same wherever
/// the command sees that directory, and in all its branches.
pub(crate) fn remote_identity(servers: &str, dir: &Path) -> PathBuf {
    let mut identity = Path::new("/nonexistent").join(servers);
    for part in [Path::new(DEFAULT_TOP), dir] {
        identity.extend(part.components().filter(|name| matches!(name, Component::Normal(_))));
    }
    identity
}

