//! Applies a distro when the daemon starts: checks the servers of `cloud`, and loads the chosen services.

use std::path::Path;
use std::process::Command;

use nexus::config::{Composition, Distro, RecordStoreLocation, ServiceStoreConfig, StoreLocation};
use nexus::data_dir::{DataDir, Found};
use nexus::{Config, Volume};
use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;
use nexus_kernel::util::text::printable;

/// Passes the services on to a background daemon. It gets no distro, because the command has run [`check`] already.
pub fn pass_on(composition: &Composition, daemon: &mut Command) {
    if let Some(services) = &composition.services {
        daemon.arg("--services").arg(services.to_string());
    }
}

/// For the distro `cloud`, fails with one message that names each server that is not set or does not work. It creates
/// nothing.
pub fn check(config: &Config, stores: &ServiceStoreConfig, composition: &Composition) -> nexus::Result<()> {
    if composition.distro != Some(Distro::Cloud) {
        return Ok(());
    }
    let found = DataDir::inspect(&config.data)?;
    let records = match composition.has_record_store {
        true => stores.record_store.ping().map_err(|error| unusable("PostgreSQL", error)),
        false => {
            Err(error!(InvalidInput, "PostgreSQL is missing (set NEXUS_RECORD_STORE=postgres://USER@HOST/DATABASE)"))
        }
    };
    let cache = match composition.has_cache_store {
        true => stores.cache_store.ping().map_err(|error| unusable("Valkey", error)),
        false => Err(error!(InvalidInput, "Valkey is missing (set NEXUS_CACHE_STORE=redis://HOST)")),
    };
    let bucket = check_bucket(config, found, composition.has_object_store);
    let problems: Vec<CodedError> = [records, cache, bucket].into_iter().filter_map(Result::err).collect();
    let Some(first) = problems.first() else { return Ok(()) };
    let all: Vec<String> = problems.iter().map(ToString::to_string).collect();
    Err(CodedError::new(first.code(), all.join("; ")).context("cannot start the distro cloud").into())
}

fn check_bucket(config: &Config, found: Found, is_chosen: bool) -> CodedResult<()> {
    let (is_new, store) = match found {
        Found::Nothing => (true, config.cloud.clone()),
        Found::Volume(identity) | Found::Unfinished(identity) => (false, identity.cloud),
    };
    let checked = match store {
        None if is_chosen => Ok(()),
        None if is_new => {
            return Err(error!(InvalidInput, "the bucket is missing (set NEXUS_STORE=s3://BUCKET/PREFIX)"));
        }
        None => {
            return Err(error!(
                InvalidInput,
                "the bucket is missing (the volume was created without one: give --object-store local to accept that)"
            ));
        }
        // Checking a directory would create it.
        Some(store) if store.url.folder().is_some() || store.url.is_volatile() => Ok(()),
        Some(_) if is_new => nexus::cloud::check_new(config),
        Some(store) => {
            let endpoint = config.endpoint.clone().or(store.endpoint);
            let region = config.region.clone().or(store.region);
            nexus::cloud::owner(&config.data, &StoreLocation { endpoint, region, ..store }).map(drop)
        }
    };
    checked.map_err(|error| unusable("the bucket", error))
}

fn unusable(server: &str, cause: impl std::fmt::Display) -> CodedError {
    error!(Unavailable, "{server} cannot be used ({cause})")
}

/// Loads the chosen services, and returns notes for the user. It never unloads one, since that would end an audit log
/// or close views. It fails if one cannot be loaded, so that nothing is served without it.
pub fn load_services(
    volume: &Volume,
    stores: &ServiceStoreConfig,
    composition: &Composition,
) -> nexus::Result<Vec<String>> {
    let mut notes = Vec::from_iter(track_record_store(volume.path(), &stores.record_store));
    let Some(services) = &composition.services else { return Ok(notes) };
    if services.names().is_empty() {
        let mut kept = volume.services().list();
        // It runs in every daemon.
        kept.retain(|name| name != "usage-log");
        if !kept.is_empty() {
            let kept = kept.join(", ");
            notes.push(format!("the volume keeps the services that it had ({kept}): see `nexus-fuse service unload`"));
        }
    }
    for name in services.names() {
        volume.service_manager().load(name).map_err(|error| {
            let error = CodedError::from(error).context(format!("cannot start with the service {name}"));
            error.reword(|error| format!("{error}; --services none starts without it"))
        })?;
    }
    Ok(notes)
}

/// Remembers a record store that is a server. Returns a note if the volume has records that `current` lacks.
fn track_record_store(data: &Path, current: &RecordStoreLocation) -> Option<String> {
    let file = data.join("record-store");
    let earlier = match state_file::read_text(&file, |text| Some(text.to_owned())) {
        Ok(earlier) => earlier,
        Err(error) => {
            return Some(format!("the volume's last record store is unknown, and {current} is used: {error}"));
        }
    };
    if *current == RecordStoreLocation::Sqlite {
        return Some(format!(
            "the users, grants, hooks and audit log in {} are not used: the record store is SQLite. Start again with \
             --record-store, or delete {} to accept that",
            printable(&earlier?),
            file.display()
        ));
    }
    // This form has no credentials.
    let address = current.to_string();
    if earlier.as_ref() != Some(&address)
        && let Err(error) = AtomicFile::new(&file).write(address.as_bytes(), SyncScope::Full)
    {
        tracing::warn!("cannot write {}: {error}", file.display());
    }
    let embedded = data.join("services/records.db");
    if !embedded.exists() {
        return None;
    }
    Some(format!(
        "the users, grants and audit log in {} are not used: the record store is {current}",
        embedded.display()
    ))
}

#[cfg(test)]
mod tests {
    use nexus::config::Environment;
    use nexus::{Settings, VolumeBuilder};

    use super::*;

    fn settings(data: &Path, file: &str) -> Settings {
        Settings { data: Some(data.to_owned()), ..toml::from_str(file).unwrap() }
    }

    fn checked(data: &Path, file: &str) -> CodedResult<()> {
        let settings = settings(data, file);
        let config = settings.clone().resolve(&Environment::default()).unwrap();
        check(&config, &settings.service_stores(), &settings.composition()).map_err(CodedError::from)
    }

    /// Opens and closes a volume, and returns its services and the notes.
    fn start(data: &Path, file: &str) -> (Vec<String>, Vec<String>) {
        let settings = settings(data, file);
        let volume = VolumeBuilder::new(data).unwrap().open().unwrap();
        let notes = load_services(&volume, &settings.service_stores(), &settings.composition()).unwrap();
        let loaded = volume.services().list();
        assert_eq!(loaded.len() == volume.services().offered().len(), file.contains("server"), "{loaded:?}");
        volume.close().unwrap();
        (loaded, notes)
    }

    #[test]
    fn cloud_names_each_store_that_no_setting_chooses() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let choices = [
            ("PostgreSQL", "record_store = 'sqlite'\n".to_owned()),
            ("Valkey", "cache_store = 'none'\n".to_owned()),
            ("the bucket", format!("store = 'file://{}/store'\n", dir.path().display())),
        ];
        let mut file = "distro = 'cloud'\n".to_owned();
        for (_, choice) in &choices {
            let problem = checked(&data, &file).unwrap_err().to_string();
            for (name, choice) in &choices {
                assert_eq!(problem.contains(&format!("{name} is missing")), !file.contains(choice), "{problem}");
            }
            file += choice;
        }
        assert_eq!(checked(&data, &file), Ok(()));
        assert_eq!(checked(&data, "distro = 'server'"), Ok(()));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn cloud_accepts_an_existing_local_volume_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        start(dir.path(), "");
        let file = "distro = 'cloud'\nrecord_store = 'sqlite'\ncache_store = 'none'\n";
        assert!(checked(dir.path(), file).unwrap_err().to_string().contains("--object-store local"));
        assert_eq!(checked(dir.path(), &format!("{file}object_store = 'local'")), Ok(()));
    }

    #[test]
    fn a_distro_adds_services_and_never_removes_one() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(start(dir.path(), "distro = 'embedded'"), (vec!["usage-log".to_owned()], vec![]));
        let (audited, notes) = start(dir.path(), "services = 'event-log'");
        assert_eq!((audited.join(" ").as_str(), notes), ("usage-log event-bus event-log", vec![]));
        assert_eq!(start(dir.path(), ""), (audited.clone(), vec![]));
        let (loaded, notes) = start(dir.path(), "distro = 'embedded'");
        assert_eq!(loaded, audited);
        assert!(notes[0].contains("(event-bus, event-log)"), "{notes:?}");
        assert!(start(dir.path(), "distro = 'server'").0.contains(&"namespaces".to_owned()));
    }
}
