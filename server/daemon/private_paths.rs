//! The files outside the volume that hold its data or secrets, which `run` hides from its command.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus::config::{Environment, KeySource};
use nexus::{Config, Volume};
use nexus_control::RawPath;

use crate::attachments::Attachments;
use crate::settings::Extras;

/// The variables that name the files of the daemon's own store credentials.
const CREDENTIALS_VARIABLES: &[&str] = &[
    "AWS_CONFIG_FILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AZURE_FEDERATED_TOKEN_FILE",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
];
/// Where those files are by default, in the daemon's home directory.
const CREDENTIALS_IN_HOME: &[&str] =
    &[".aws/config", ".aws/credentials", ".config/gcloud/application_default_credentials.json"];

/// The default credentials files of stores. Every daemon of this user lists them.
pub fn credentials_in_home() -> Vec<PathBuf> {
    let Some(home) = std::env::home_dir() else { return Vec::new() };
    CREDENTIALS_IN_HOME.iter().map(|file| home.join(file)).collect()
}

/// The paths that exist, sorted and with symbolic links resolved.
pub(super) fn list(volume: &Volume, config: &Config, extras: &Extras, attachments: &Attachments) -> Vec<RawPath> {
    let key_file = |source: &KeySource| match source {
        KeySource::File(path) => Some(path.clone()),
        KeySource::Environment(_) | KeySource::Command(_) => None,
    };
    let mut paths = vec![volume.path().to_owned()];
    paths.extend(extras.config_file.clone());
    paths.extend(Environment::of_process().config_file());
    paths.extend(extras.shared_socket.clone());
    paths.extend(extras.server.iter().flat_map(|server| &server.certificate).map(|(_, key)| key.clone()));
    paths.extend(extras.stores.cache_store.to_string().split_once("unix://").map(|(_, socket)| socket.into()));
    // With peer authentication, PostgreSQL's socket would let a command rewrite its own grants.
    for (_, url) in extras.stores.to_environment() {
        let dirs =
            url.split(['?', '&']).filter_map(|part| part.strip_prefix("host=")).map(|dir| dir.replace("%2F", "/"));
        let files = dirs.filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
        paths.extend(
            files.filter(|file| file.file_name().as_encoded_bytes().starts_with(b".s.PGSQL")).map(|file| file.path()),
        );
    }
    paths.extend(config.store_key.as_ref().and_then(key_file));
    paths.extend(volume.store_manager().directories());
    let of_zones = volume.zone_manager().stores().approved();
    paths.extend(of_zones.iter().filter_map(|place| place.url.folder()).map(Path::to_owned));
    let added = volume.store_manager().added();
    for place in added.iter().map(|state| &state.store.place).chain(&volume.identity().cloud).chain(&of_zones) {
        paths.extend(place.coding.key.as_ref().and_then(|key| key_file(&key.source)));
        paths.extend(place.credentials.as_ref().map(|credentials| credentials.file.clone()));
    }
    for attached in attachments.list() {
        let url = attached.spec.url.parse::<nexus::config::StoreUrl>().ok();
        paths.extend(url.as_ref().and_then(|url| url.folder()).map(Path::to_owned));
        paths.extend(attached.spec.credentials);
    }
    paths.extend(CREDENTIALS_VARIABLES.iter().filter_map(std::env::var_os).map(PathBuf::from));
    paths.extend(credentials_in_home());
    let existing: BTreeSet<_> = paths.iter().filter_map(|path| path.canonicalize().ok()).collect();
    existing.into_iter().map(RawPath).collect()
}
