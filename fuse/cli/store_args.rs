//! Arguments of the `store` commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use nexus::coding::{Compression, KeySource, parse_compression};
use nexus::config::{CredentialsFile, StoreUrl};
use nexus::input;
use nexus::limits::{Count, LimitsChange, Rate};
use nexus::stores::parse_fsync;
use nexus_kernel::model::FsyncLevel;

use super::examples;

/// The commands of `store`.
#[derive(Subcommand, Debug, Clone)]
pub enum StoreCommand {
    /// Try everything that a volume needs of a bucket, and measure its speed
    #[command(after_help = examples::STORE_TEST_HELP)]
    Test(StoreTestArgs),
    /// Add a store to a mounted volume
    #[command(after_help = examples::STORE_ADD_HELP)]
    Add(StoreAddArgs),
    /// Change the limits of a store of a mounted volume
    #[command(after_help = examples::STORE_SET_HELP)]
    Set(StoreSetArgs),
    /// List the stores of a mounted volume
    #[command(after_help = examples::STORE_LS_HELP)]
    Ls(StoreLsArgs),
    /// Remove a store that holds nothing of the volume
    #[command(after_help = examples::STORE_RM_HELP)]
    Rm(StoreRmArgs),
}

/// Arguments of `store add`.
#[derive(Args, Debug, Clone)]
pub struct StoreAddArgs {
    /// A name for the store
    pub name: String,
    /// Where it is.
    #[command(flatten)]
    pub place: StoreTestArgs,
    /// What fsync of content that goes there waits for: remote (until it is there) or local
    /// (until it is durable on this disk)
    #[arg(long, value_name = "LEVEL", default_value = "remote", value_parser = parse_fsync)]
    pub fsync: FsyncLevel,
    /// Compress content on its way there: lz4, zstd or zstd:LEVEL (1 to 19)
    #[arg(long, value_name = "HOW", value_parser = parse_compression)]
    pub compression: Option<Compression>,
    /// Encrypt it with the key from file:/PATH, env:NAME or command:COMMAND (of the daemon), which
    /// has 30 seconds (command+90s:COMMAND: 90)
    #[arg(long, value_name = "SOURCE")]
    pub key: Option<KeySource>,
    /// What it may be asked for.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// A mount point, a data folder or a volume's name [default: the default volume]
    #[arg(long, value_name = "VOLUME")]
    pub mount: Option<PathBuf>,
}

/// Limits of a store.
#[derive(Args, Debug, Clone)]
pub struct LimitArgs {
    /// Most requests at once, or none for the usual 96
    #[arg(long, value_name = "COUNT")]
    pub max_requests: Option<Count>,
    /// Most bytes sent in a second: 10M, 512K/s, or none
    #[arg(long, value_name = "RATE")]
    pub upload_limit: Option<Rate>,
    /// Most bytes fetched in a second, or none
    #[arg(long, value_name = "RATE")]
    pub download_limit: Option<Rate>,
}

impl LimitArgs {
    /// What is said of limits.
    pub fn change(&self) -> LimitsChange {
        LimitsChange { max_requests: self.max_requests, upload: self.upload_limit, download: self.download_limit }
    }
}

/// Arguments of `store set`.
#[derive(Args, Debug, Clone)]
pub struct StoreSetArgs {
    /// The store's name; `default` is the one that the volume was made with. For an attached bucket,
    /// the path of its directory
    pub name: String,
    /// What it may be asked for.
    #[command(flatten)]
    pub limits: LimitArgs,
    /// A mount point, a data folder or a volume's name [default: the default volume]
    #[arg(long, value_name = "VOLUME")]
    pub mount: Option<PathBuf>,
}

/// Arguments of `store ls`.
#[derive(Args, Debug, Clone)]
pub struct StoreLsArgs {
    /// A mount point, a data folder or a volume's name [default: the default volume]
    #[arg(long, value_name = "VOLUME")]
    pub mount: Option<PathBuf>,
}

/// Arguments of `store rm`.
#[derive(Args, Debug, Clone)]
pub struct StoreRmArgs {
    /// The store's name
    pub name: String,
    /// A mount point, a data folder or a volume's name [default: the default volume]
    #[arg(long, value_name = "VOLUME")]
    pub mount: Option<PathBuf>,
}

/// Arguments of `store test`.
#[derive(Args, Debug, Clone)]
pub struct StoreTestArgs {
    /// Bucket and prefix: s3://BUCKET/PREFIX, gs:// or az://; a store can also be a folder
    /// (file:///PATH) or memory://
    #[arg(value_parser = parse_url)]
    pub url: StoreUrl,
    /// Address of the service, if it is not the usual one
    #[arg(long, value_name = "URL", value_parser = input::endpoint)]
    pub endpoint: Option<String>,
    /// The bucket's region, if the service needs one
    #[arg(long, value_name = "REGION", value_parser = input::region)]
    pub region: Option<String>,
    /// Use the credentials in this file and no others: for S3 one like ~/.aws/credentials, for
    /// Google the JSON of a service account, for Azure lines like AZURE_STORAGE_ACCOUNT_NAME=NAME
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
    /// The profile in that file, for S3 [default: default]
    #[arg(long, value_name = "NAME", requires = "credentials_file")]
    pub profile: Option<String>,
    /// Use a service without conditional writes, such as Backblaze B2. Two machines that mount or
    /// restore the volume at once could then overwrite each other's data. Attached buckets do not need this
    #[arg(long)]
    pub no_fencing: bool,
}

impl StoreTestArgs {
    /// Where the store's own credentials are, by an absolute path.
    pub fn credentials(&self) -> Result<Option<CredentialsFile>, String> {
        let Some(file) = &self.credentials_file else { return Ok(None) };
        let file = input::path_from(file, None)?;
        Ok(Some(CredentialsFile { file, profile: self.profile.clone() }))
    }
}

/// Leaves the slashes in a prefix alone: in an existing bucket, `a//b` and `a/b` are different prefixes.
fn parse_url(text: &str) -> Result<StoreUrl, String> {
    input::url_text(text)?.parse()
}
