//! Credentials and connection settings for S3, resolved as the AWS command line resolves them.
//!
//! aws-config parses the profiles and talks to the services that issue keys. Its default chain is not used, because it
//! differs from the command line: it takes an empty variable for a value, prefers `credential_process` to keys, ignores
//! `duration_seconds`, and cannot be limited to one store's file.

mod client;
mod fetch;
mod process;
mod profiles;
mod settings;
mod source;

use std::sync::Arc;

use nexus_errors::CodedResult;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};

use super::super::connect::CloudOptions;
use super::refresh::RefreshingCredentials;
use super::{Environment, HttpSettings};
use settings::Settings;
use source::Source;

/// The settings that [`s3`] returns with its builder.
pub(crate) fn s3_http(options: &CloudOptions, environment: &Environment) -> CodedResult<HttpSettings> {
    Settings::load(options, environment)?.http()
}

/// A client builder with everything but the HTTP client. The keys are fetched when the first request needs them.
pub(crate) fn s3(
    bucket: &str,
    options: &CloudOptions,
    environment: &Environment,
) -> CodedResult<(AmazonS3Builder, HttpSettings)> {
    let settings = Settings::load(options, environment)?;
    // Reports a mistake in the profiles now, rather than at the first request.
    Source::select(&settings)?;
    let mut builder = AmazonS3Builder::new();
    for (key, value) in environment.settings("AWS_") {
        let is_resolved_here = matches!(key, Key::Endpoint | Key::S3Endpoint | Key::Region | Key::DefaultRegion);
        let would_ignore_the_file = key == Key::SkipSignature && options.credentials.is_some();
        if !is_resolved_here && !would_ignore_the_file {
            builder = builder.with_config(key, value);
        }
    }
    let address = settings.address(bucket)?;
    if let Some(endpoint) = &address.endpoint {
        builder = builder.with_endpoint(endpoint);
    }
    let http = settings.http()?;
    let builder = builder.with_bucket_name(bucket).with_region(settings.region()?);
    let (options, environment) = (options.clone(), environment.clone());
    let keys = RefreshingCredentials::new(move || {
        let settings = Settings::load(&options, &environment)?;
        fetch::keys(&Source::select(&settings)?, &settings)
    });
    Ok((builder.with_virtual_hosted_style_request(address.is_virtual).with_credentials(Arc::new(keys)), http))
}
