//! The sandbox that every command starts from, whether `run`, a hook or a job starts it.

use std::path::{Path, PathBuf};

use nexus::config::Environment;
use nexus_client::{connect, find};
use nexus_errors::CodedResult;
use nexus_mount::mounting::{ATTACHED_TYPE, BRANCH_TYPE, FS_TYPE, REMOTE_TYPE, ZONE_TYPE};
use nexus_mount::remote;
use nexus_sandbox::Sandbox;

use crate::creation::Creation;

/// The default profile, which also hides the mounts, data and settings of all volumes.
#[derive(Default)]
pub(crate) struct Baseline {
    pub sandbox: Sandbox,
    /// The data directories, sockets, tokens and configuration of all volumes that can be found from here.
    pub nexus_paths: Vec<PathBuf>,
    pub creations: Vec<Creation>,
}

impl Baseline {
    pub(crate) fn read() -> CodedResult<Baseline> {
        let mut paths: Vec<_> = find::with_bind_mounts()?.into_iter().filter_map(|volume| volume.data).collect();
        let named = ["NEXUS_SOCKET", "NEXUS_TOKEN_FILE"].into_iter().filter_map(std::env::var_os);
        let named = named.map(PathBuf::from).chain(connect::server_flags().token_file.clone());
        paths.extend(named.filter_map(|path| std::path::absolute(path).ok()));
        paths.push(remote::ROOT_SOCKETS.into());
        let mut creations = Vec::new();
        if let Ok(cache) = remote::default_cache_dir() {
            // A mount may start to use it while the command runs. Another user's is in the hidden home directory.
            if rustix::process::geteuid().is_root() {
                creations.push(Creation::dir(cache.clone()).private().optional());
            }
            paths.push(cache);
        }
        for root in [true, false] {
            let environment = Environment { root, ..Environment::of_process() };
            paths.extend(environment.volumes());
            paths.extend(environment.config_file().as_deref().and_then(Path::parent).map(Path::to_owned));
        }

        let mut sandbox = Sandbox::new(Vec::new());
        sandbox.may_lack_landlock = std::env::var_os("NEXUS_WITHOUT_LANDLOCK").is_some_and(|value| value == "1");
        sandbox.hide.extend(paths.clone());
        sandbox.hide_fs_types = [FS_TYPE, ZONE_TYPE, BRANCH_TYPE, ATTACHED_TYPE, REMOTE_TYPE].map(str::to_owned).into();
        Ok(Baseline { sandbox, nexus_paths: paths, creations })
    }
}

/// The baseline, ready for a command that needs no plan.
pub fn sandbox() -> CodedResult<Sandbox> {
    let baseline = Baseline::read()?;
    for creation in &baseline.creations {
        creation.carry_out()?;
    }
    Ok(baseline.sandbox)
}
