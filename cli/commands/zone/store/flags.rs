//! The flags that describe a zone's store, and a member's access to it.

use std::path::{Path, PathBuf};

use clap::Args;
use nexus::backup::KeepPolicy;
use nexus::config::{Compression, KeySource, StoreUrl, compression_name, input, parse_compression};
use nexus_control::{StoreAccess, StorePlace, ZoneStoreSetup};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};

use crate::backup_args::KEEP_HELP;
use crate::output::warn;

/// The heading of these flags in the help.
pub(super) const HEADING: &str = "Store options";

/// How this member reaches a store.
#[derive(Args, Debug, Clone, Default, PartialEq)]
pub(crate) struct AccessFlags {
    /// The URL of the store's service, if it is not the provider's default
    #[arg(long, value_name = "URL", value_parser = input::endpoint, help_heading = HEADING)]
    endpoint: Option<String>,
    /// The store's region, if the service needs one
    #[arg(long, value_name = "REGION", value_parser = input::region, help_heading = HEADING)]
    region: Option<String>,
    /// The key that encrypts the store, which the daemon reads from file:/PATH, env:NAME or command:COMMAND
    #[arg(long, value_name = "SOURCE", help_heading = HEADING)]
    store_key: Option<KeySource>,
    /// Use only the credentials in this file, as in `store add` [default: those that the daemon was started with]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    credentials_file: Option<PathBuf>,
    /// The profile in the credentials file, for S3 [default: default]
    #[arg(long, value_name = "NAME", requires = "credentials_file", help_heading = HEADING)]
    profile: Option<String>,
}

impl AccessFlags {
    /// The flags in the form of the control protocol.
    pub(super) fn to_access(&self, url: Option<&StoreUrl>) -> CodedResult<StoreAccess> {
        let credentials = self.credentials_file.as_ref().map(|file| input::path_from(file, None));
        Ok(StoreAccess {
            url: url.map(ToString::to_string),
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            key: self.store_key.as_ref().map(ToString::to_string),
            credentials: credentials.transpose().or_code(ErrorCode::InvalidInput)?,
            profile: self.profile.clone(),
        })
    }
}

/// All that describes a store, except for its URL.
#[derive(Args, Debug, Clone, Default, PartialEq)]
pub(crate) struct StoreFlags {
    #[command(flatten)]
    pub access: AccessFlags,
    /// Compress content before upload: none, lz4, zstd or zstd:LEVEL (1 to 19) [default: none]
    #[arg(long, value_name = "ALGORITHM", value_parser = parse_compression, help_heading = HEADING)]
    store_compression: Option<Compression>,
    /// Allow a service without conditional writes, such as Backblaze B2. Two zones that claim or restore the store at
    /// the same time could then overwrite each other's data
    #[arg(long, help_heading = HEADING)]
    no_fencing: bool,
}

impl StoreFlags {
    /// The store at `url`, in the form of the control protocol.
    pub(crate) fn to_place(&self, url: &StoreUrl) -> CodedResult<StorePlace> {
        let StoreAccess { endpoint, region, key, credentials, profile, .. } = self.access.to_access(None)?;
        if self.no_fencing {
            warn("fencing is off: never restore this zone on two machines at once, or they could overwrite each other");
        }
        Ok(StorePlace {
            url: url.to_string(),
            endpoint,
            region,
            compression: self.store_compression.map(compression_name),
            key,
            credentials,
            profile,
            no_fencing: self.no_fencing,
        })
    }

    /// The same with the backups that it keeps, if those are given.
    pub(super) fn to_setup(&self, url: &StoreUrl, keep: Option<&KeepPolicy>) -> CodedResult<ZoneStoreSetup> {
        Ok(ZoneStoreSetup {
            place: self.to_place(url)?,
            keep_backups_sec: keep.map(KeepPolicy::keep_seconds),
            keep_tiers: keep.map(KeepPolicy::tiers).unwrap_or_default(),
        })
    }

    /// Fails with `hint` if any flag is given, for a command line that names no store.
    pub(crate) fn check_unused(&self, hint: &str) -> CodedResult<()> {
        if *self != StoreFlags::default() {
            return Err(error!(InvalidInput, "the store options need a store").hint(hint));
        }
        Ok(())
    }
}

/// The optional store of a new zone.
#[derive(Args, Debug, Clone)]
pub(crate) struct NewStoreFlags {
    /// Keep the content of all members, and the zone's backups, in this store: s3://BUCKET/PREFIX, gs://..., az://...
    /// or file:///PATH. See `nexus-fuse help zone store`
    #[arg(long, value_name = "URL", value_parser = input::store_url, help_heading = HEADING)]
    store: Option<StoreUrl>,
    #[command(flatten)]
    flags: StoreFlags,
    #[arg(help = format!("{KEEP_HELP} [default: 7d]"))]
    #[arg(long, value_name = "TIME", value_parser = KeepPolicy::parse, requires = "store", help_heading = HEADING)]
    keep_backups: Option<KeepPolicy>,
}

impl NewStoreFlags {
    /// The store, if one is given.
    pub(crate) fn to_setup(&self) -> CodedResult<Option<Box<ZoneStoreSetup>>> {
        let Some(url) = &self.store else {
            self.flags.check_unused("add --store URL")?;
            return Ok(None);
        };
        Ok(Some(Box::new(self.flags.to_setup(url, self.keep_backups.as_ref())?)))
    }
}

/// Parses an argument that is either a store's URL or a zone, and returns `None` for a zone.
pub(crate) fn url_in(word: &Path) -> CodedResult<Option<StoreUrl>> {
    match word.to_str() {
        Some(text) if text.contains("://") => input::store_url(text).map(Some).or_code(ErrorCode::InvalidInput),
        _ => Ok(None),
    }
}
