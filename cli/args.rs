//! Arguments that several commands share.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Args, Command};
use nexus::config::{Count, CredentialsFile, LimitsChange, Rate, StoreUrl, input};
use nexus_control::StoreLimitsText;
use nexus_errors::{CodedResult, ErrorCode, OrCode};
use nexus_remote::Workspace;

/// The help of `--no-fencing`.
pub(crate) const NO_FENCING_HELP: &str = "Allow a service without conditional writes, such as Backblaze B2. Two machines \
    that mount or restore the volume at the same time could then overwrite each other's data. Saved with the store; \
    not needed for attached buckets";

/// A volume, given as a positional argument or with `--mount`.
#[derive(Args, Debug, Clone)]
pub(crate) struct VolumeSelector {
    /// A mount point, data directory or volume name [default: the default volume, else the mount that contains the
    /// current directory, else the only mount]
    pub target: Option<PathBuf>,
    /// The same as TARGET
    #[arg(long, value_name = "VOLUME", conflicts_with = "target")]
    pub mount: Option<PathBuf>,
}

impl VolumeSelector {
    /// The volume that the user named, if any.
    pub(crate) fn name(&self) -> Option<&Path> {
        self.target.as_deref().or(self.mount.as_deref())
    }
}

/// Replaces the help of the positional argument of [`VolumeSelector`], for a command that defaults to all mounts.
pub(crate) fn all_mounts_by_default(target: Arg) -> Arg {
    target.help("A mount point, data directory or volume name, or a path on a mount [default: all Nexus mounts]")
}

/// Shadows the global `--mount` with a hidden flag, for a command that does not act on a mounted volume.
pub(crate) fn hidden_mount_flag() -> Arg {
    Arg::new("mount").long("mount").value_parser(PathBufValueParser::new()).hide(true)
}

/// The location of a store or bucket.
#[derive(Args, Debug, Clone)]
pub(crate) struct LocationArgs {
    /// Bucket and prefix: s3://BUCKET/PREFIX, gs://... or az://.... A store can also be a directory (file:///PATH) or
    /// memory://
    #[arg(value_parser = parse_url)]
    pub url: StoreUrl,
    /// The service's URL, if it is not the provider's default
    #[arg(long, value_name = "URL", value_parser = input::endpoint)]
    pub endpoint: Option<String>,
    /// The bucket's region, if the service needs one
    #[arg(long, value_name = "REGION", value_parser = input::region)]
    pub region: Option<String>,
    /// Use only the credentials in this file. S3: the format of ~/.aws/credentials. Google: a service account's JSON
    /// key. Azure: lines such as AZURE_STORAGE_ACCOUNT_NAME=NAME
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
    /// The profile in the credentials file, for S3 [default: default]
    #[arg(long, value_name = "NAME", requires = "credentials_file")]
    pub profile: Option<String>,
    #[arg(long, help = NO_FENCING_HELP)]
    pub no_fencing: bool,
}

impl LocationArgs {
    /// The store's own credentials file, with an absolute path.
    pub(crate) fn credentials(&self) -> CodedResult<Option<CredentialsFile>> {
        let Some(file) = &self.credentials_file else { return Ok(None) };
        let file = input::path_from(file, None).or_code(ErrorCode::InvalidInput)?;
        Ok(Some(CredentialsFile { file, profile: self.profile.clone() }))
    }
}

/// Leaves the slashes in a prefix alone: in an existing bucket, `a//b` and `a/b` are different prefixes.
fn parse_url(text: &str) -> CodedResult<StoreUrl> {
    input::url_text(text).and_then(|url| url.parse()).or_code(ErrorCode::InvalidInput)
}

/// The request and bandwidth limits of a store or bucket.
#[derive(Args, Debug, Clone)]
pub(crate) struct LimitArgs {
    /// Maximum concurrent requests, or none for the default of 96
    #[arg(long, value_name = "COUNT")]
    pub max_requests: Option<Count>,
    /// Upload bandwidth in bytes per second, such as 10M or 512K/s, or none
    #[arg(long, value_name = "RATE")]
    pub upload_limit: Option<Rate>,
    /// Download bandwidth in bytes per second, or none
    #[arg(long, value_name = "RATE")]
    pub download_limit: Option<Rate>,
}

impl LimitArgs {
    /// The limits that were given.
    pub(crate) fn change(&self) -> LimitsChange {
        LimitsChange { max_requests: self.max_requests, upload: self.upload_limit, download: self.download_limit }
    }

    /// The limits that were given, in the form of the control protocol.
    pub(crate) fn to_text(&self) -> StoreLimitsText {
        StoreLimitsText {
            max_requests: self.max_requests.map(|count| count.to_string()),
            upload: self.upload_limit.map(|rate| rate.to_string()),
            download: self.download_limit.map(|rate| rate.to_string()),
        }
    }
}

/// Parses a value that may contain a password. Unlike clap's own parsers, it does not repeat the value in errors.
#[derive(Clone)]
pub(crate) struct Confidential<T>(pub fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for Confidential<T> {
    type Value = T;

    fn parse_ref(&self, command: &Command, _: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        self.0(&value.to_string_lossy()).map_err(|problem| command.clone().error(ErrorKind::ValueValidation, problem))
    }
}

/// Selects a branch or snapshot in place of the live files.
#[derive(clap::Args, Debug, Clone, Default)]
pub(crate) struct WorkspaceFlags {
    /// Work in this branch, at whose top paths then start. A branch's token needs no flag
    #[arg(long, value_name = "NAME")]
    branch: Option<String>,
    /// Read this snapshot, at whose top paths then start
    #[arg(long, value_name = "NAME", conflicts_with = "branch")]
    snapshot: Option<String>,
}

impl WorkspaceFlags {
    pub(crate) fn get(&self) -> Option<Workspace> {
        self.branch.clone().map(Workspace::Branch).or(self.snapshot.clone().map(Workspace::Snapshot))
    }
}
