//! Executes the control requests that add stores and place files in them.

use nexus::Volume;
use nexus::config::{
    Codec, CredentialsFile, KeyUse, LimitsChange, StoreLimits, StoreLocation, parse_compression, parse_fsync,
};
use nexus_control::{Reply, StoreLimitsText, StorePlace};
use nexus_kernel::FileId;

use crate::mountinfo;

pub fn add(
    volume: &Volume,
    name: &str,
    place: StorePlace,
    fsync: &str,
    limits: &StoreLimitsText,
) -> Result<Reply, String> {
    let key = place.key.map(|source| Ok::<_, String>(KeyUse { source: source.parse()?, mark: String::new() }));
    let compression = place.compression.as_deref().map_or(Ok(Default::default()), parse_compression)?;
    let coding = Codec { compression, key: key.transpose()? };
    let fencing = !place.no_fencing;
    let credentials = place.credentials.map(|file| CredentialsFile { file, profile: place.profile });
    let (url, endpoint, region) = (place.url.parse()?, place.endpoint, place.region);
    let place = StoreLocation { coding, url, endpoint, region, credentials };
    let limits = limits_change(limits)?.apply_to(StoreLimits::default());
    if let Some(folder) = place.url.folder() {
        let real = nexus::stores::resolve_symlinks(folder).map_err(|error| error.to_string())?;
        if let Some(mount) = mountinfo::mount_around(&real, None) {
            let error =
                error!(InvalidInput, "the store {} is inside the Nexus mount {}", real.display(), mount.display());
            return Err(error.hint("choose a directory outside all Nexus mounts"));
        }
    }
    volume
        .store_manager()
        .add(name, place, parse_fsync(fsync)?, limits, fencing)
        .map(|()| Reply::Done)
        .map_err(|e| e.to_string())
}

pub fn place(volume: &Volume, files: &[FileId], store: Option<&str>, fsync: Option<&str>) -> Result<Reply, String> {
    let fsync = fsync.map(parse_fsync).transpose()?;
    let changed = volume.placement_manager().set(files, store, fsync).map_err(|error| error.to_string())?;
    Ok(Reply::Placed { changed })
}

pub fn limits_change(text: &StoreLimitsText) -> Result<LimitsChange, String> {
    Ok(LimitsChange {
        max_requests: text.max_requests.as_deref().map(str::parse).transpose()?,
        upload: text.upload.as_deref().map(str::parse).transpose()?,
        download: text.download.as_deref().map(str::parse).transpose()?,
    })
}
