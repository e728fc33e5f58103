//! [`Source`]: decides where the keys come from, in the order of the AWS command line. Nothing is fetched here.

use std::path::PathBuf;
use std::time::Duration;

use nexus_errors::{CodedError, CodedResult, error};
use nexus_kernel::util::text::printable;

use super::super::Environment;
use super::super::refresh::{Keys, Validity};
use super::fetch::checked;
use super::profiles::Profile;
use super::settings::Settings;

/// Where keys come from. It has no `Debug`, because it holds secrets.
pub(crate) enum Source {
    /// They are written in a profile or in the environment.
    Static(Keys),
    /// This shell command prints them.
    Process(String),
    /// STS issues them in exchange for the keys from another source.
    Role(Role, Box<Source>),
    /// STS issues them in exchange for the token in a file.
    WebIdentity(Role, PathBuf),
    /// IAM Identity Center issues them in exchange for the token that `aws sso login` has cached.
    Sso(Sso),
    /// The agent of ECS or EKS issues them.
    Container,
    /// The EC2 instance metadata service issues them.
    Instance,
}

/// A role to assume.
pub(crate) struct Role {
    pub arn: String,
    pub session_name: String,
    pub external_id: Option<String>,
    pub duration: Option<Duration>,
}

/// A role in IAM Identity Center.
pub(crate) struct Sso {
    pub profile: String,
    pub session: Option<String>,
    pub start_url: String,
    pub region: String,
    pub account: String,
    pub role: String,
}

impl Source {
    /// The source for a store.
    pub(super) fn select(settings: &Settings<'_>) -> CodedResult<Source> {
        let environment = settings.environment;
        if let Some(file) = &settings.options.credentials {
            let source = settings.own_profile().map(|profile| of_profile(profile, environment, &[])).transpose()?;
            return source.flatten().ok_or_else(|| {
                error!(
                    InvalidInput,
                    "the credentials file {} has no aws_access_key_id and aws_secret_access_key under [{}]",
                    printable(&file.file),
                    printable(settings.own_name().unwrap_or("default"))
                )
            });
        }
        if let Some(keys) = environment_keys(environment)? {
            return Ok(keys);
        }
        let profile = settings.shared_profile();
        if let (None, Some(name)) = (profile, settings.selected_name().filter(|name| *name != "default")) {
            return Err(error!(
                InvalidInput,
                "AWS_PROFILE is \"{}\", but neither ~/.aws/config (AWS_CONFIG_FILE) nor ~/.aws/credentials \
                 (AWS_SHARED_CREDENTIALS_FILE) has that profile, or the file cannot be read",
                printable(name)
            ));
        }
        if !profile.is_some_and(assumes_role)
            && let Some(source) = environment_web_identity(profile, environment)
        {
            return Ok(source);
        }
        let source = profile.map(|profile| of_profile(profile, environment, &[])).transpose()?.flatten();
        Ok(source.unwrap_or(if is_in_container(environment) { Source::Container } else { Source::Instance }))
    }
}

fn is_in_container(environment: &Environment) -> bool {
    environment.first(&["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI"]).is_some()
}

fn assumes_role(profile: Profile<'_>) -> bool {
    profile.get("role_arn").is_some() && profile.get("web_identity_token_file").is_none()
}

fn environment_keys(environment: &Environment) -> CodedResult<Option<Source>> {
    let Some(id) = environment.get("AWS_ACCESS_KEY_ID") else { return Ok(None) };
    let secret = environment.get("AWS_SECRET_ACCESS_KEY");
    let secret = secret.ok_or_else(|| {
        error!(InvalidInput, "AWS_ACCESS_KEY_ID is set, but AWS_SECRET_ACCESS_KEY is not").hint("set both or neither")
    })?;
    let token = environment.first(&["AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN", "AWS_TOKEN"]);
    checked("the environment", id, secret, token, Validity::Unlimited).map(|keys| Some(Source::Static(keys)))
}

fn environment_web_identity(profile: Option<Profile<'_>>, environment: &Environment) -> Option<Source> {
    let get = |variable, key| environment.get(variable).or_else(|| profile?.get(key));
    let token = environment.path(get("AWS_WEB_IDENTITY_TOKEN_FILE", "web_identity_token_file")?);
    let session_name = session_name(get("AWS_ROLE_SESSION_NAME", "role_session_name"));
    let role = Role { arn: get("AWS_ROLE_ARN", "role_arn")?.into(), session_name, external_id: None, duration: None };
    Some(Source::WebIdentity(role, token))
}

/// The source that a profile names, if any. `chain` holds the profiles whose `source_profile` led here.
fn of_profile(profile: Profile<'_>, environment: &Environment, chain: &[&str]) -> CodedResult<Option<Source>> {
    // A source profile's own keys take precedence, which lets a profile be its own source.
    if !chain.is_empty()
        && let Some(keys) = profile_keys(profile)?
    {
        return Ok(Some(keys));
    }
    if chain.contains(&profile.name) {
        return Err(problem(profile, "is part of a loop of source_profile settings: give one of them keys"));
    }
    if assumes_role(profile) {
        let source = role_source(profile, environment, chain)?;
        return Ok(Some(Source::Role(role(profile)?, Box::new(source))));
    }
    if let Some(token) = profile.get("web_identity_token_file") {
        return Ok(Some(Source::WebIdentity(role(profile)?, environment.path(token))));
    }
    if profile.get("sso_account_id").or(profile.get("sso_role_name")).is_some() {
        return sso(profile).map(Some);
    }
    let source = profile_keys(profile)?.or_else(|| profile.process().map(Source::Process));
    if source.is_none() && profile.get("login_session").is_some() {
        return Err(problem(profile, &format!("uses `aws login`, which is not supported: {}", export_advice(profile))));
    }
    Ok(source)
}

fn role_source(profile: Profile<'_>, environment: &Environment, chain: &[&str]) -> CodedResult<Source> {
    if profile.get("mfa_serial").is_some() {
        return Err(problem(
            profile,
            &format!("needs an MFA code, which a daemon cannot ask for: {}", export_advice(profile)),
        ));
    }
    let named = profile.get("credential_source").map(str::to_ascii_lowercase);
    match (profile.get("source_profile"), named.as_deref()) {
        (Some(name), None) => {
            let chain = [chain, &[profile.name]].concat();
            let source = profile.all.profile(name).map(|next| of_profile(next, environment, &chain)).transpose()?;
            let why = format!("has source_profile = {}, which does not exist or has no credentials", printable(name));
            source.flatten().ok_or_else(|| problem(profile, &why))
        }
        (None, Some("environment")) => environment_keys(environment)?
            .ok_or_else(|| problem(profile, "has credential_source = Environment, but AWS_ACCESS_KEY_ID is not set")),
        (None, Some("ecscontainer")) => Ok(Source::Container),
        (None, Some("ec2instancemetadata")) => Ok(Source::Instance),
        _ => Err(problem(
            profile,
            "has role_arn, so it needs either source_profile or credential_source (Environment, EcsContainer or \
             Ec2InstanceMetadata)",
        )),
    }
}

fn profile_keys(profile: Profile<'_>) -> CodedResult<Option<Source>> {
    let Some(id) = profile.get("aws_access_key_id") else { return Ok(None) };
    let secret = required(profile, "aws_secret_access_key")?;
    let token = profile.get("aws_session_token").or(profile.get("aws_security_token"));
    let origin = format!("the AWS profile [{}]", printable(profile.name));
    checked(&origin, id, secret, token, Validity::UntilEdited).map(|keys| Some(Source::Static(keys)))
}

fn role(profile: Profile<'_>) -> CodedResult<Role> {
    let seconds = profile.get("duration_seconds").map(str::parse::<u16>).transpose();
    let seconds = seconds.map_err(|_| problem(profile, "has an invalid duration_seconds: expected 900 to 43200"))?;
    Ok(Role {
        arn: required(profile, "role_arn")?.into(),
        session_name: session_name(profile.get("role_session_name")),
        external_id: profile.get("external_id").map(Into::into),
        duration: seconds.map(|seconds| Duration::from_secs(seconds.into())),
    })
}

fn sso(profile: Profile<'_>) -> CodedResult<Source> {
    let of_session = |key| profile.sso_session(key).map_or_else(|| required(profile, key), Ok);
    let start_url = of_session("sso_start_url")?;
    Ok(Source::Sso(Sso {
        profile: profile.name.into(),
        session: profile.get("sso_session").map(Into::into),
        start_url: start_url.into(),
        region: of_session("sso_region")?.into(),
        account: required(profile, "sso_account_id")?.into(),
        role: required(profile, "sso_role_name")?.into(),
    }))
}

fn session_name(configured: Option<&str>) -> String {
    configured.map_or_else(|| format!("nexus-{}", std::process::id()), Into::into)
}

fn required<'a>(profile: Profile<'a>, key: &str) -> CodedResult<&'a str> {
    profile.get(key).ok_or_else(|| problem(profile, &format!("is incomplete: add {key}")))
}

fn export_advice(profile: Profile<'_>) -> String {
    let name = printable(profile.name);
    format!("use another profile with credential_process = aws configure export-credentials --profile {name}")
}

fn problem(profile: Profile<'_>, what: &str) -> CodedError {
    error!(InvalidInput, "the AWS profile [{}] {what}", printable(profile.name))
}
