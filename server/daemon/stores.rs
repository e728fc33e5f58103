//! Executes the control requests that add stores and place files in them.

use std::fmt::Display;

use nexus::Volume;
use nexus::config::{
    Codec, CredentialsFile, KeyUse, LimitsChange, StoreLimits, StoreLocation, StoreUrl, parse_compression, parse_fsync,
};
use nexus_control::{Reply, StoreLimitsText, StorePlace};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::FileId;

use crate::mountinfo;

pub(crate) fn add(
    volume: &Volume,
    name: &str,
    place: StorePlace,
    fsync: &str,
    limits: &StoreLimitsText,
) -> CodedResult<Reply> {
    let fencing = !place.no_fencing;
    let location = location(place)?;
    let limits = limits_change(limits)?.apply_to(StoreLimits::default());
    let fsync = parse_fsync(fsync).or_code(ErrorCode::InvalidInput)?;
    volume.store_manager().add(name, location, fsync, limits, fencing)?;
    Ok(Reply::Done)
}

/// Parses and checks the store that a request names.
pub(crate) fn location(place: StorePlace) -> CodedResult<StoreLocation> {
    let compression = parse(place.compression.as_deref(), parse_compression)?.unwrap_or_default();
    let key = parse(place.key.as_deref(), str::parse)?.map(|source| KeyUse { source, mark: String::new() });
    let coding = Codec { compression, key };
    let credentials = place.credentials.map(|file| CredentialsFile { file, profile: place.profile });
    let url = place.url.parse().or_code(ErrorCode::InvalidInput)?;
    check_outside_mounts(&url)?;
    Ok(StoreLocation { coding, url, endpoint: place.endpoint, region: place.region, credentials })
}

/// Refuses a directory in a Nexus mount, where the daemon could wait for itself.
pub(crate) fn check_outside_mounts(url: &StoreUrl) -> CodedResult<()> {
    if let Some(folder) = url.folder() {
        let real = nexus::stores::resolve_symlinks(folder)?;
        if let Some(mount) = mountinfo::mount_around(&real, None) {
            let error =
                error!(InvalidInput, "the store {} is inside the Nexus mount {}", real.display(), mount.display());
            return Err(error.hint("choose a directory outside all Nexus mounts"));
        }
    }
    Ok(())
}

pub(crate) fn place(volume: &Volume, files: &[FileId], store: Option<&str>, fsync: Option<&str>) -> CodedResult<Reply> {
    let fsync = parse(fsync, parse_fsync)?;
    let changed = volume.placement_manager().set(files, store, fsync)?;
    Ok(Reply::Placed { changed })
}

pub(crate) fn limits_change(text: &StoreLimitsText) -> CodedResult<LimitsChange> {
    Ok(LimitsChange {
        max_requests: parse(text.max_requests.as_deref(), str::parse)?,
        upload: parse(text.upload.as_deref(), str::parse)?,
        download: parse(text.download.as_deref(), str::parse)?,
    })
}

/// Parses a setting, if it is given.
pub(crate) fn parse<T, E: Display>(text: Option<&str>, parser: fn(&str) -> Result<T, E>) -> CodedResult<Option<T>> {
    text.map(parser).transpose().or_code(ErrorCode::InvalidInput)
}
