//! Runs the AWS SDK on the HTTP client that Nexus uses for everything else.

use std::time::Duration;

use aws_config::provider_config::ProviderConfig;
use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_types::body::SdkBody;
use aws_types::sdk_config::SharedTimeSource;
use nexus_errors::{CodedResult, error};

use super::super::super::connect::CONNECT_TIMEOUT;
use super::super::HttpSettings;
use super::settings::Settings;

/// Limits of one call to a service: the time for one attempt and for all, and the number of attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ATTEMPTS: u32 = 6;
/// The pause before the first retry, which then doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(200);

/// The SDK's configuration for signed calls to STS.
pub(super) fn sts_config(settings: &Settings<'_>) -> CodedResult<SdkConfig> {
    let (endpoint, region) = (settings.endpoint("sts")?, settings.region()?);
    let mut builder = SdkConfig::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(region.to_owned()))
        .http_client(http_client(settings, endpoint.as_deref(), Vec::new())?)
        .time_source(SharedTimeSource::default())
        .retry_config(retries())
        .timeout_config(TimeoutConfig::builder().operation_timeout(CALL_TIMEOUT).build());
    if endpoint.is_none() {
        let (fips, dual_stack) = settings.endpoint_variants();
        builder = builder.use_fips(fips).use_dual_stack(dual_stack);
    }
    builder.set_endpoint_url(endpoint);
    Ok(builder.build())
}

/// The configuration for a provider that makes unsigned calls, given as pairs of a service and a path. aws-config has
/// no way to tell such a provider its endpoints, so the HTTP client routes the calls to the configured ones.
pub(super) fn provider_config(
    settings: &Settings<'_>,
    region: &str,
    calls: &[(&str, &'static str)],
) -> CodedResult<ProviderConfig> {
    let mut routes = Vec::new();
    for (service, path) in calls {
        routes.extend(settings.endpoint(service)?.map(|endpoint| (*path, endpoint)));
    }
    let plain = routes.iter().map(|(_, endpoint)| endpoint.clone()).find(|endpoint| endpoint.starts_with("http://"));
    let config = ProviderConfig::default().with_region(Some(Region::new(region.to_owned())));
    Ok(config.with_retry_config(retries()).with_http_client(http_client(settings, plain.as_deref(), routes)?))
}

fn retries() -> RetryConfig {
    RetryConfig::standard().with_max_attempts(MAX_ATTEMPTS).with_initial_backoff(FIRST_PAUSE)
}

/// Pairs of a call's path and the endpoint that gets the call.
type Routes = Vec<(&'static str, String)>;

/// An HTTP client for a service at `endpoint`. It follows no redirects, because its requests carry tokens.
pub(super) fn http_client(
    settings: &Settings<'_>,
    endpoint: Option<&str>,
    routes: Routes,
) -> CodedResult<SharedHttpClient> {
    let builder = HttpSettings::at(endpoint).trusting(settings.ca_bundle().as_deref())?.client_builder();
    let builder =
        builder.redirect(reqwest::redirect::Policy::none()).connect_timeout(CONNECT_TIMEOUT).timeout(ATTEMPT_TIMEOUT);
    let client = builder.build().map_err(|error| error!(Io, "cannot create an HTTP client: {error}"))?;
    let connector = SharedHttpConnector::new(Connector { client, routes });
    Ok(http_client_fn(move |_, _| connector.clone()))
}

#[derive(Debug)]
struct Connector {
    client: reqwest::Client,
    routes: Routes,
}

impl HttpConnector for Connector {
    fn call(&self, mut request: HttpRequest) -> HttpConnectorFuture {
        let (address, query) = request.uri().split_at(request.uri().find('?').unwrap_or(request.uri().len()));
        if let Some((path, endpoint)) = self.routes.iter().find(|(path, _)| address.ends_with(path))
            && let Err(error) = request.set_uri(format!("{endpoint}{path}{query}"))
        {
            return HttpConnectorFuture::ready(Err(ConnectorError::user(error.into())));
        }
        HttpConnectorFuture::new(send(self.client.clone(), request))
    }
}

async fn send(client: reqwest::Client, request: HttpRequest) -> Result<HttpResponse, ConnectorError> {
    let request = request.try_into_http1x().map_err(|error| ConnectorError::user(error.into()))?;
    // Requests for keys are small, so their bodies are never streams.
    let request = request.map(|body| body.bytes().unwrap_or_default().to_vec());
    let reply = client.execute(request.try_into().map_err(failed)?).await.map_err(failed)?;
    let (status, headers) = (reply.status(), reply.headers().clone());
    let mut response = http::Response::new(SdkBody::from(reply.bytes().await.map_err(failed)?));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    HttpResponse::try_from(response).map_err(|error| ConnectorError::other(error.into(), None))
}

fn failed(error: reqwest::Error) -> ConnectorError {
    match error.without_url() {
        error if error.is_builder() => ConnectorError::user(error.into()),
        error if error.is_timeout() => ConnectorError::timeout(error.into()),
        error => ConnectorError::io(error.into()),
    }
}
