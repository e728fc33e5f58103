//! Credentials and connection settings for Google Cloud Storage.

use nexus_errors::CodedResult;
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};

use super::super::connect::CloudOptions;
use super::{Environment, HttpSettings, http, text};

/// A client builder with everything but the bucket and the HTTP client.
pub(crate) fn google(
    options: &CloudOptions,
    environment: &Environment,
) -> CodedResult<(GoogleCloudStorageBuilder, HttpSettings)> {
    // Bulk deletion belongs to the JSON API. All else uses the XML API, which is all that some endpoints have.
    let mut builder = GoogleCloudStorageBuilder::new().with_disable_bulk_delete(true);
    if let Some(file) = &options.credentials {
        builder = builder.with_service_account_key(text::read_credentials(&file.file)?);
    } else {
        let account = environment.get("SERVICE_ACCOUNT").map(|path| (GoogleConfigKey::ServiceAccount, path));
        for (key, value) in account.into_iter().chain(environment.settings("GOOGLE_")) {
            builder = builder.with_config(key, value);
        }
    }
    let endpoint = match &options.endpoint {
        Some(endpoint) => Some(endpoint.clone()),
        None => environment.get("GOOGLE_BASE_URL").map(|url| http::endpoint("GOOGLE_BASE_URL", url)).transpose()?,
    };
    if let Some(endpoint) = &endpoint {
        builder = builder.with_base_url(endpoint);
    }
    Ok((builder, HttpSettings::at(endpoint.as_deref())))
}
