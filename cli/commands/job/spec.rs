//! The arguments that describe a job, for `job submit` and `trigger add`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use nexus_client::connect;
use nexus_client::values::{ttl, typed_path};
use nexus_errors::{CodedResult, error};
use nexus_run::manifest::read_manifest;
use nexus_run::rules::secrets::SecretArgs;
use nexus_services::api::jobs::{JobSpec, Priority};

use crate::confined::{EnvArgs, RightsArgs};
use crate::endpoint;

#[derive(Args, Debug, Clone)]
pub(crate) struct SpecArgs {
    #[command(flatten)]
    rights: RightsArgs,
    #[command(flatten)]
    env: EnvArgs,
    #[command(flatten)]
    secrets: SecretArgs,
    /// Resolve this manifest before each attempt, into the directory $NEXUS_CONTEXT
    #[arg(long, value_name = "FILE", value_parser = typed_path())]
    context: Option<PathBuf>,
    /// Its place among your jobs: lowest, low, normal, high or highest
    #[arg(long, default_value = "normal")]
    priority: Priority,
    /// Kill an attempt after this time
    #[arg(long, value_name = "DURATION", value_parser = ttl, default_value = "1h")]
    timeout: u64,
    /// How often to try again after a failure
    #[arg(long, value_name = "N", default_value_t = 0)]
    retries: u64,
    /// The delay before the first retry. It doubles with each further one, up to an hour
    #[arg(long, value_name = "DURATION", value_parser = ttl, default_value = "10s")]
    backoff: u64,
    /// The program and its arguments. A script is pinned: later edits do not change the job
    #[arg(required = true, last = true)]
    command: Vec<OsString>,
}

impl SpecArgs {
    /// Resolves the paths, and reads the script and the manifest.
    pub(crate) fn spec(&self) -> CodedResult<JobSpec> {
        if self.rights.containment.no_network && !self.secrets.secret.is_empty() {
            return Err(error!(InvalidInput, "--secret needs its host, which --no-network denies"));
        }
        let mut job = JobSpec {
            command: self.env.command(&self.command)?,
            rights: self.rights.spec()?,
            context: self.context.as_deref().map(read_manifest).transpose()?,
            priority: self.priority,
            timeout_sec: self.timeout,
            retries: self.retries,
            backoff_sec: self.backoff,
        };
        nexus_run::add_secrets_to_job(&self.secrets, &mut job, || endpoint::of_principal(connect::mount_flag(), None))?;
        Ok(job)
    }
}
