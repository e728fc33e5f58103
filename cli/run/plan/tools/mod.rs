//! Brings the user's tools into a run with a preset, without their credentials.
//!
//! With `~/.rbenv/shims` on `PATH`, a token in `~/.npmrc`, and `~/.ssh` as a link to `/data/ssh`:
//!
//! 1. `second_paths` finds that `/data/ssh` is as private as the home directory.
//! 2. `installations` finds `~/.rbenv/shims`, `versions` and `libexec`, which `toolchains` shows copy-on-write.
//! 3. `packages` and `git` copy the user's settings, without the token, and record what they have [`Withheld`].
//!
//! Each step asks [`Access`] first, so that a flag wins, and so that nothing that a run has written is followed.

mod access;
mod git;
mod installations;
mod packages;
mod pnpm;
mod second_paths;
mod toolchains;
mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use nexus_control::PrivateFolder;
use nexus_errors::CodedResult;
use nexus_sandbox::{Overlay, Sandbox};

use self::access::Access;
pub(crate) use self::access::{is_in, is_shared_folder, secret_stores};
use self::installations::Installations;
use self::second_paths::SecondPaths;
use super::Inputs;
use super::additions::Additions;
use super::paths::HostPaths;

type Variables = BTreeMap<OsString, OsString>;

#[derive(Default)]
pub(crate) struct Tools {
    pub additions: Additions,
    /// This and the next two become the fields of [`Sandbox`] with the same names.
    pub overlays: Vec<Overlay>,
    pub read_only: Vec<PathBuf>,
    pub covered: Vec<PathBuf>,
    /// The folder of the overlays' layers.
    pub layers: PathBuf,
    /// A directory in the view that the command must be able to see, because a cache is mounted on it.
    pub mount_point_in_view: Option<PathBuf>,
    /// Patterns for the secrets that the home directory links to in the view.
    pub hide_in_view: Vec<String>,
    pub warnings: Vec<String>,
    pub withheld: Vec<Withheld>,
    /// The variables of builds that do not pass, each with the reason.
    pub left_out: BTreeMap<String, &'static str>,
}

/// Credentials that a run does not get.
pub(crate) struct Withheld {
    /// The flag that would give them.
    pub flag: String,
    /// The hosts that they are for, as far as that is known.
    pub hosts: Vec<String>,
    /// The programs that use them.
    pub programs: &'static [&'static str],
    /// Whether the file's only job is to hold secrets.
    pub is_store: bool,
}

/// Adds the tools' variables to `env`, and takes what it replaces out of `baseline`.
pub(super) fn plan(
    inputs: &Inputs,
    host: &HostPaths,
    env: &mut Variables,
    baseline: &mut Sandbox,
) -> CodedResult<Tools> {
    let Some(settings) = &inputs.policy.preset else { return Ok(Tools::default()) };
    let access = Access::new(inputs, settings, host)?;
    // Otherwise a run without an agent's login could replace the program that gets it.
    let program = PrivateFolder::key(settings.command.join(" ").as_ref());
    let layers = access.cache_of(&access.project).join("toolchains").join(program);
    let mut tools = Tools { layers, ..Tools::default() };
    let second_paths = SecondPaths::find(&access);
    let installations = Installations::find(&access, &second_paths, env)?;
    toolchains::add(&access, &installations, &second_paths, env, &mut tools)?;
    packages::add(&access, env, baseline, &mut tools);
    pnpm::add(&access, &mut tools);
    git::add(&access, env, &mut tools);
    second_paths.cover(&access, &installations, env, &mut tools);
    variables::add(&access, env, &mut tools);
    Ok(tools)
}
