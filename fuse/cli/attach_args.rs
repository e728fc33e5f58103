//! Arguments of `attach` and `detach`.

use std::path::PathBuf;

use clap::Args;

use super::store_args::{LimitArgs, StoreTestArgs};

/// Arguments of `attach`.
#[derive(Args, Debug, Clone)]
#[command(mut_args(|arg| match arg.get_id().as_str() {
    "url" => arg.value_parser(nexus::config::StoreUrl::parse_existing),
    _ => arg,
}))]
pub struct AttachArgs {
    /// Where it is.
    #[command(flatten)]
    pub place: StoreTestArgs,
    /// An empty directory of a mounted volume
    pub target: PathBuf,
    /// See changes made elsewhere within this many seconds, or a time such as 5m
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = nexus::input::seconds)]
    pub refresh: u64,
    /// Refuse changes
    #[arg(long)]
    pub read_only: bool,
    /// Keep modification times in object metadata, as rclone and s3fs do, so that rsync -a skips
    /// unchanged files. Costs one request per file that is looked at
    #[arg(long)]
    pub keep_mtime: bool,
    /// What the bucket may be asked for.
    #[command(flatten)]
    pub limits: LimitArgs,
}

/// Arguments of `detach`.
#[derive(Args, Debug, Clone)]
pub struct DetachArgs {
    /// Where the bucket is attached
    pub target: PathBuf,
    /// Give up changes that the bucket has not taken yet
    #[arg(long)]
    pub discard: bool,
}
