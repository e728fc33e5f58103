//! Credentials and connection settings for Azure Blob Storage.

use std::path::Path;

use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use object_store::azure::{AzureConfigKey as Key, MicrosoftAzureBuilder};

use super::super::connect::CloudOptions;
use super::{Environment, HttpSettings, http, text};

/// A client builder with everything but the container and the HTTP client.
pub(crate) fn azure(
    options: &CloudOptions,
    environment: &Environment,
) -> CodedResult<(MicrosoftAzureBuilder, HttpSettings)> {
    let mut inherited: Vec<(Key, &str)> = environment.settings("AZURE_");
    inherited.extend(environment.get("IDENTITY_ENDPOINT").map(|url| (Key::MsiEndpoint, url)));
    let mut own = Vec::new();
    if let Some(file) = &options.credentials {
        own = read(&file.file)?;
        // An endpoint names its account, so it does not apply to a file for another account.
        let account = own.iter().rev().find(|(key, _)| *key == Key::AccountName).map(|(_, name)| name.as_str());
        let is_other_account =
            account.zip(environment.get("AZURE_STORAGE_ACCOUNT_NAME")).is_some_and(|(one, other)| one != other);
        inherited.retain(|(key, _)| match key {
            Key::Endpoint | Key::UseEmulator | Key::UseFabricEndpoint => !is_other_account,
            Key::AccountName | Key::AuthorityHost | Key::EncryptionKey | Key::DisableTagging => true,
            _ => false,
        });
    }
    let settings = inherited.into_iter().chain(own.iter().map(|(key, value)| (*key, value.as_str())));
    let mut builder =
        settings.fold(MicrosoftAzureBuilder::new(), |builder, (key, value)| builder.with_config(key, value));
    let endpoint = match (&options.endpoint, builder.get_config_value(&Key::Endpoint)) {
        (Some(endpoint), _) => Some(endpoint.clone()),
        (None, configured) => configured.map(|url| http::endpoint("AZURE_STORAGE_ENDPOINT", &url)).transpose()?,
    };
    if let Some(endpoint) = &endpoint {
        builder = builder.with_endpoint(endpoint.clone());
    }
    Ok((builder, HttpSettings::at(endpoint.as_deref())))
}

/// The settings in a file of `NAME=VALUE` lines, as a shell or systemd would read it.
fn read(path: &Path) -> CodedResult<Vec<(Key, String)>> {
    let mut settings = Vec::new();
    for (index, line) in text::read_credentials(path)?.lines().map(text::unpadded).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let pair = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let setting =
            pair.and_then(|(name, value)| Some((text::unpadded(name).to_ascii_lowercase().parse().ok()?, value)));
        let (key, value) = setting.ok_or_else(|| {
            error!(
                InvalidInput,
                "line {} of the credentials file {} is not a setting of Azure: expected NAME=VALUE, as in \
                 AZURE_STORAGE_ACCOUNT_NAME=mine",
                index + 1,
                printable(path)
            )
        })?;
        settings.push((key, text::unquoted(value).to_owned()));
    }
    settings.retain(|(_, value)| !value.is_empty());
    Ok(settings)
}
