//! Gets the keys from a [`Source`].

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_config::Region;
use aws_config::ecs::EcsCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::sso::SsoCredentialsProvider;
use aws_config::sts::AssumeRoleProvider;
use aws_config::web_identity_token::{StaticConfiguration, WebIdentityTokenCredentialsProvider};
use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials;
use aws_smithy_types::error::ErrorMetadata;
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, error};
use nexus_kernel::util::text::printable;
use object_store::aws::{AmazonS3Builder, AwsCredential};
use object_store::{BackoffConfig, RetryConfig};

use super::super::super::failure::no_credentials;
use super::super::refresh::{Keys, Validity};
use super::super::{http, text};
use super::settings::{Settings, is_true};
use super::source::{Role, Source, Sso};
use super::{client, process};

/// EC2 offers new keys at least five minutes before the old ones expire, so any that it returns last this long.
const INSTANCE_KEYS_LAST: Duration = Duration::from_secs(300);
/// Retries of a request to the instance metadata service. Outside EC2 there is none to wait for.
const INSTANCE_RETRIES: usize = 2;
/// The most characters of a service's message that an error repeats.
const MAX_MESSAGE_CHARS: usize = 300;

/// The keys. Blocks until their source has answered.
pub(super) fn keys(source: &Source, settings: &Settings<'_>) -> CodedResult<Keys> {
    match source {
        Source::Static(keys) => Ok(keys.clone()),
        Source::Process(command) => process::keys(command),
        Source::Role(role, source) => run(assume_role(role, keys(source, settings)?, settings)),
        Source::WebIdentity(role, token) => run(web_identity(role, token, settings)),
        Source::Sso(role) => run(sso(role, settings)),
        Source::Container => run(container(settings)),
        Source::Instance => run(instance(settings)),
    }
}

/// Keys that can be put in a request's headers; the client library panics on others.
pub(super) fn checked(
    origin: &str,
    id: &str,
    secret: &str,
    token: Option<&str>,
    validity: Validity,
) -> CodedResult<Keys> {
    for (name, value) in [("access key id", id), ("session token", token.unwrap_or_default())] {
        if !value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            return Err(error!(InvalidInput, "the {name} in {origin} has a line break or a non-ASCII character")
                .hint("copy it again"));
        }
    }
    let token = token.filter(|token| !token.is_empty()).map(Into::into);
    Ok(Keys { credential: Arc::new(AwsCredential { key_id: id.into(), secret_key: secret.into(), token }), validity })
}

/// Uses a runtime of its own, because the store's may shut down during the call.
fn run(call: impl Future<Output = CodedResult<Keys>>) -> CodedResult<Keys> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("cannot fetch credentials")?.block_on(call)
}

fn issued(origin: &str, keys: &Credentials) -> CodedResult<Keys> {
    let validity = keys.expiry().map_or(Validity::Unlimited, Validity::Until);
    checked(origin, keys.access_key_id(), keys.secret_access_key(), keys.session_token(), validity)
}

async fn assume_role(role: &Role, source: Keys, settings: &Settings<'_>) -> CodedResult<Keys> {
    let AwsCredential { key_id, secret_key, token } = &*source.credential;
    let config = client::sts_config(settings)?;
    let mut builder = AssumeRoleProvider::builder(&role.arn).configure(&config).session_name(&role.session_name);
    if let Some(id) = &role.external_id {
        builder = builder.external_id(id);
    }
    if let Some(duration) = role.duration {
        builder = builder.session_length(duration);
    }
    let provider =
        builder.build_from_provider(Credentials::new(key_id, secret_key, token.clone(), None, "source")).await;
    let keys = provider.provide_credentials().await.map_err(|error| {
        let why = reason(&error, token.as_deref());
        let arn = printable(&role.arn);
        error!(Unavailable, "cannot assume the role {arn}: {why}; check its trust policy and the source profile")
    })?;
    issued("the reply of STS", &keys)
}

async fn web_identity(role: &Role, file: &Path, settings: &Settings<'_>) -> CodedResult<Keys> {
    let failed = |why: String| {
        error!(
            Unavailable,
            "cannot assume the role {} with the web identity token {}: {why}",
            printable(&role.arn),
            printable(file)
        )
    };
    let token = text::read(file).map_err(|error| failed(error.to_string()))?;
    let config = client::provider_config(settings, settings.region()?, &[("sts", "/")])?;
    let role = StaticConfiguration {
        web_identity_token_file: file.into(),
        role_arn: role.arn.clone(),
        session_name: role.session_name.clone(),
    };
    let provider = WebIdentityTokenCredentialsProvider::builder().configure(&config).static_configuration(role).build();
    let keys = provider.provide_credentials().await;
    issued("the reply of STS", &keys.map_err(|error| failed(reason(&error, Some(text::unpadded(&token)))))?)
}

async fn sso(role: &Sso, settings: &Settings<'_>) -> CodedResult<Keys> {
    let failed = |why: String| {
        error!(Unavailable, "single sign-on failed: {why}; run `aws sso login --profile {}`", printable(&role.profile))
    };
    let calls = [("sso", "/federation/credentials"), ("sso_oidc", "/token")];
    let config = client::provider_config(settings, &role.region, &calls)?;
    let mut builder = SsoCredentialsProvider::builder().configure(&config).region(Region::new(role.region.clone()));
    builder.set_session_name(role.session.clone());
    let provider = builder.start_url(&role.start_url).account_id(&role.account).role_name(&role.role).build();
    let keys = provider.provide_credentials().await.map_err(|error| failed(reason(&error, None)))?;
    issued("the reply of IAM Identity Center", &keys)
}

async fn container(settings: &Settings<'_>) -> CodedResult<Keys> {
    // A relative address is one of the agent's, which has no TLS. aws-config checks which hosts may go without it.
    let variables = ["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI"];
    let address = settings.environment.first(&variables).filter(|url| url.starts_with("https://"));
    let client = client::http_client(settings, address.or(Some("http://")), Vec::new())?;
    let provider = EcsCredentialsProvider::builder().configure(&ProviderConfig::default().with_http_client(client));
    let keys = provider.build().provide_credentials().await.map_err(|error| {
        let why = reason(&error, settings.environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN"));
        error!(Unavailable, "cannot get the container's credentials: {why}; check the AWS_CONTAINER_* variables")
    })?;
    issued("the container's credentials", &keys)
}

/// Uses the client library's provider, because aws-config's cannot fall back to IMDSv1.
async fn instance(settings: &Settings<'_>) -> CodedResult<Keys> {
    let environment = settings.environment;
    let not_found = || CodedError::new(ErrorCode::NotFound, no_credentials("s3://"));
    if environment.get("AWS_EC2_METADATA_DISABLED").is_some_and(is_true) {
        return Err(not_found());
    }
    let variables = ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_METADATA_ENDPOINT"];
    let mode = settings.get(&["AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE"], "ec2_metadata_service_endpoint_mode");
    let ipv6 = mode.filter(|mode| mode.eq_ignore_ascii_case("ipv6")).map(|_| "http://[fd00:ec2::254]");
    let retry =
        RetryConfig { backoff: BackoffConfig::default(), max_retries: INSTANCE_RETRIES, ..RetryConfig::default() };
    let mut builder = AmazonS3Builder::new().with_bucket_name("unused").with_retry(retry);
    if let Some(endpoint) = settings.get(&variables, "ec2_metadata_service_endpoint").or(ipv6) {
        builder = builder.with_metadata_endpoint(http::endpoint("address of the instance metadata service", endpoint)?);
    }
    if environment.get("AWS_IMDSV1_FALLBACK").is_some_and(is_true) {
        builder = builder.with_imdsv1_fallback();
    }
    let store = builder.build().map_err(|error| CodedError::new(ErrorCode::InvalidInput, reason(&error, None)))?;
    let keys = store.credentials().get_credential().await.map_err(|_| not_found())?;
    let validity = Validity::Until(SystemTime::now() + INSTANCE_KEYS_LAST);
    checked("the instance's credentials", &keys.key_id, &keys.secret_key, keys.token.as_deref(), validity)
}

/// The innermost cause of an error, on one line. The outer ones only say which layer failed, and one of them quotes an
/// invalid token. A service may echo the request, so `token` is hidden.
fn reason(error: &(dyn Error + 'static), token: Option<&str>) -> String {
    let innermost = std::iter::successors(Some(error), |error| Error::source(*error)).last().unwrap_or(error);
    let mut text = match innermost.downcast_ref::<ErrorMetadata>() {
        Some(reply) if reply.code().is_none() => "the service returned an error".into(),
        Some(reply) => reply.code().into_iter().chain(reply.message()).collect::<Vec<_>>().join(": "),
        None => innermost.to_string(),
    };
    if let Some(token) = token.filter(|token| !token.is_empty()) {
        text = text.replace(token, "(hidden)");
    }
    let line: String = text.lines().next().unwrap_or_default().chars().take(MAX_MESSAGE_CHARS).collect();
    printable(&line).to_string()
}
