//! [`Site`]: where a run works. `local` and `remote` choose it, and `answers` asks its daemon what a plan needs.

mod answers;
mod local;
pub(crate) mod remote;

use std::path::{Path, PathBuf};

use nexus_client::connect;
use nexus_client::find::Volume;
use nexus_control::PrivateFolder;
use nexus_errors::{CodedResult, error};

use self::remote::Remote;
use crate::baseline::Baseline;
use crate::machine::Machine;
use crate::policy::{Options, Policy};
use crate::remote_paths::remote_identity;

pub(crate) use self::answers::Answers;

/// The directories that a sandbox needs as they are, or replaces.
const SYSTEM_DIRS: [&str; 14] = [
    "/", "/bin", "/boot", "/etc", "/home", "/lib", "/opt", "/run", "/sbin", "/tmp", "/usr", "/usr/bin", "/usr/lib",
    "/var",
];
const KERNEL_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// What a run's view replaces.
pub enum Site {
    /// The mount of a volume on this machine.
    Volume { volume: Volume, mount_point: PathBuf, source: String, project: Option<Project> },
    /// A directory of the host, whose changes the user's private volume records.
    Tracked { volume: Volume, project: Project },
    /// The live files of a server.
    Server(Remote),
    /// A branch or snapshot of a server. The command acts as the token's principal, and is no numbered run.
    Workspace(Remote),
}

/// The directory that a command starts in and may change.
pub struct Project {
    /// The user's path to it, whose links the sandbox has too.
    pub typed: PathBuf,
    /// Its canonical path.
    pub path: PathBuf,
}

impl Site {
    pub(crate) fn choose(
        options: &Options,
        policy: &Policy,
        baseline: &Baseline,
        machine: &Machine,
    ) -> CodedResult<Site> {
        if connect::server_flags().server.is_empty() {
            if options.at.is_some() || !options.mount_options.is_empty() {
                return Err(error!(InvalidInput, "--at and -o need --server"));
            }
            if policy.rules.own_home {
                return Err(error!(InvalidInput, "--own-home needs --server"));
            }
            return local::choose(policy, options.mount.as_deref(), &baseline.nexus_paths, machine);
        }
        remote::choose(&policy.rules, options)
    }

    /// The volume whose daemon or server has the run.
    pub fn volume(&self) -> &Volume {
        static OF_SERVER: Volume = Volume::OF_SERVER;
        match self {
            Site::Volume { volume, .. } | Site::Tracked { volume, .. } => volume,
            Site::Server(_) | Site::Workspace(_) => &OF_SERVER,
        }
    }

    /// Where the command sees the view.
    pub fn top(&self) -> &Path {
        match self {
            Site::Volume { mount_point, .. } => mount_point,
            Site::Tracked { project, .. } => &project.path,
            Site::Server(remote) | Site::Workspace(remote) => &remote.top,
        }
    }

    /// The view's source in the sandbox's mount table.
    pub(crate) fn source(&self) -> &str {
        match self {
            Site::Volume { source, .. } => source,
            Site::Tracked { .. } => "nexus",
            Site::Server(remote) | Site::Workspace(remote) => &remote.servers,
        }
    }

    pub(crate) fn project(&self) -> Option<&Project> {
        match self {
            Site::Volume { project, .. } => project.as_ref(),
            Site::Tracked { project, .. } => Some(project),
            Site::Server(remote) | Site::Workspace(remote) => remote.project.as_ref(),
        }
    }

    /// The project, or without one the top.
    pub(crate) fn project_or_top(&self) -> &Path {
        self.project().map_or(self.top(), |project| &project.path)
    }

    /// The path under which this machine keeps the project's caches, conversations and home directory.
    pub(crate) fn project_identity(&self) -> PathBuf {
        let Some(remote) = self.remote() else { return self.project_or_top().to_owned() };
        let mut identity = remote_identity(&remote.servers, &remote.project_on_server());
        if let Some(origin) = &remote.origin {
            identity.push(PrivateFolder::key(origin.project_id.as_ref()));
        }
        identity
    }

    /// The name of a server's branch or snapshot, also if only the token says which.
    pub(crate) fn workspace_name(&self) -> Option<&String> {
        Some(&self.remote()?.origin.as_ref()?.name)
    }

    /// The server, if the files are on one. The top and the project then exist only in the sandbox.
    pub fn remote(&self) -> Option<&Remote> {
        match self {
            Site::Volume { .. } | Site::Tracked { .. } => None,
            Site::Server(remote) | Site::Workspace(remote) => Some(remote),
        }
    }

    pub fn is_tracked(&self) -> bool {
        matches!(self, Site::Tracked { .. })
    }
}
