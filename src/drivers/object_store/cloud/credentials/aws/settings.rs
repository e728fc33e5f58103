//! [`Settings`]: the precedence among flags, a store's own file, the environment and the shared AWS profiles.

use std::path::PathBuf;

use nexus_errors::{CodedResult, error};
use reqwest::Url;

use super::super::super::connect::CloudOptions;
use super::super::{Environment, HttpSettings, http, text};
use super::profiles::{Profile, Profiles};

/// The region if nothing names one.
const DEFAULT_REGION: &str = "us-east-1";

/// Everything that can hold a setting for one store.
pub(crate) struct Settings<'a> {
    /// Flags, or what the volume remembers of them.
    pub options: &'a CloudOptions,
    /// The variables.
    pub environment: &'a Environment,
    /// The profiles in `--credentials-file`.
    own: Option<Profiles>,
    /// The profiles in `~/.aws`.
    shared: Profiles,
}

/// Where requests for a bucket go.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Address {
    /// `None` for Amazon's usual address.
    pub endpoint: Option<String>,
    /// Whether the bucket is part of the host name, rather than of the path.
    pub is_virtual: bool,
}

impl<'a> Settings<'a> {
    /// Reads the files. As for the AWS command line, a shared file that cannot be read is empty.
    pub(super) fn load(options: &'a CloudOptions, environment: &'a Environment) -> CodedResult<Settings<'a>> {
        let read = |variable, default| {
            text::read(&environment.path(environment.get(variable).unwrap_or(default))).unwrap_or_default()
        };
        let config = read("AWS_CONFIG_FILE", "~/.aws/config");
        let shared = Profiles::parse(&config, &read("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"))?;
        // A store's own file may have the sections of either file.
        let own = options.credentials.as_ref().map(|file| text::read_credentials(&file.file)).transpose()?;
        let own = own.map(|text| Profiles::parse(&text, &text)).transpose()?;
        Ok(Settings { options, environment, own, shared })
    }

    /// The profile that the environment selects, if it names one.
    pub(super) fn selected_name(&self) -> Option<&str> {
        self.environment.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])
    }

    /// The name given with `--profile`.
    pub(super) fn own_name(&self) -> Option<&str> {
        self.options.credentials.as_ref()?.profile.as_deref()
    }

    /// The profile in `--credentials-file`.
    pub(super) fn own_profile(&self) -> Option<Profile<'_>> {
        self.own.as_ref()?.profile(self.own_name().unwrap_or("default"))
    }

    /// The shared profile named like `--profile` if there is one, else the one that the environment selects.
    pub(super) fn shared_profile(&self) -> Option<Profile<'_>> {
        let named = self.own_name().and_then(|name| self.shared.profile(name));
        named.or_else(|| self.shared.profile(self.selected_name().unwrap_or("default")))
    }

    /// A setting from the store's own profile, else from the first of `variables`, else from the shared profile.
    pub(super) fn get(&self, variables: &[&str], key: &str) -> Option<&str> {
        let own = self.own_profile().and_then(|profile| profile.get(key));
        own.or_else(|| self.environment.first(variables)).or_else(|| self.shared_profile()?.get(key))
    }

    /// Whether a boolean setting is on.
    fn is_on(&self, variable: &str, key: &str) -> bool {
        self.get(&[variable], key).is_some_and(is_true)
    }

    /// The region that requests are signed for.
    pub(super) fn region(&self) -> CodedResult<&str> {
        let region =
            self.options.region.as_deref().or_else(|| self.get(&["AWS_REGION", "AWS_DEFAULT_REGION"], "region"));
        let region = region.unwrap_or(DEFAULT_REGION);
        match region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            true => Ok(region),
            false => Err(error!(InvalidInput, "invalid region in AWS_REGION, AWS_DEFAULT_REGION or the profile")
                .hint("expected a name such as eu-west-1")),
        }
    }

    /// The file with additional certificate authorities.
    pub(super) fn ca_bundle(&self) -> Option<PathBuf> {
        self.get(&["AWS_CA_BUNDLE"], "ca_bundle").map(|path| self.environment.path(path))
    }

    /// The configured address of a service: `s3`, `sts`, `sso` or `sso_oidc`.
    pub(super) fn endpoint(&self, service: &str) -> CodedResult<Option<String>> {
        if self.is_on("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "ignore_configured_endpoint_urls") {
            return Ok(None);
        }
        let in_profile = |profile: Option<Profile<'_>>| {
            let url = profile?.service(service, "endpoint_url").or_else(|| profile?.get("endpoint_url"))?;
            Some(http::endpoint("endpoint_url in the AWS profile", url))
        };
        let in_variable = |name: &str| self.environment.get(name).map(|url| http::endpoint(name, url));
        in_profile(self.own_profile())
            .or_else(|| in_variable(&format!("AWS_ENDPOINT_URL_{}", service.to_ascii_uppercase())))
            .or_else(|| in_variable("AWS_ENDPOINT_URL"))
            .or_else(|| in_variable("AWS_ENDPOINT").filter(|_| service == "s3"))
            .or_else(|| in_profile(self.shared_profile()))
            .transpose()
    }

    /// Whether Amazon's FIPS and dual-stack endpoints are to be used.
    pub(super) fn endpoint_variants(&self) -> (bool, bool) {
        let fips = self.is_on("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint");
        (fips, self.is_on("AWS_USE_DUALSTACK_ENDPOINT", "use_dualstack_endpoint"))
    }

    fn s3_endpoint(&self) -> CodedResult<Option<String>> {
        self.options.endpoint.clone().map_or_else(|| self.endpoint("s3"), |endpoint| Ok(Some(endpoint)))
    }

    /// The settings of HTTP clients for S3.
    pub(super) fn http(&self) -> CodedResult<HttpSettings> {
        HttpSettings::at(self.s3_endpoint()?.as_deref()).trusting(self.ca_bundle().as_deref())
    }

    /// Where requests for `bucket` go.
    pub(super) fn address(&self, bucket: &str) -> CodedResult<Address> {
        let configured = self.s3_endpoint()?;
        // The client library's own switch. With it, a configured endpoint already contains the bucket.
        let switch = self.environment.get("AWS_VIRTUAL_HOSTED_STYLE_REQUEST").map(is_true);
        if let (Some(is_virtual), Some(_)) = (switch, &configured) {
            return Ok(Address { endpoint: configured, is_virtual });
        }
        let mut profiles = self.own_profile().into_iter().chain(self.shared_profile());
        let wants_virtual = match (switch, profiles.find_map(|profile| profile.nested("s3", "addressing_style"))) {
            (Some(is_virtual), _) => is_virtual,
            (None, Some("virtual")) => true,
            (None, Some("path")) => false,
            // Amazon's FIPS endpoints have no path style.
            (None, None | Some("auto")) => configured.is_none() && self.endpoint_variants().0,
            (None, Some(_)) => {
                return Err(error!(
                    InvalidInput,
                    "invalid addressing_style in the AWS profile: expected auto, path or virtual"
                ));
            }
        };
        let Some(endpoint) = configured.or(self.special_amazon_endpoint()?) else {
            return Ok(Address { endpoint: None, is_virtual: wants_virtual && is_host_label(bucket) });
        };
        Ok(match with_bucket_in_host(&endpoint, bucket).filter(|_| wants_virtual) {
            Some(endpoint) => Address { endpoint: Some(endpoint), is_virtual: true },
            None => Address { endpoint: Some(endpoint), is_virtual: false },
        })
    }

    /// Amazon's address where it is not `s3.REGION.amazonaws.com`.
    fn special_amazon_endpoint(&self) -> CodedResult<Option<String>> {
        let (region, (fips, dual_stack)) = (self.region()?, self.endpoint_variants());
        let part = |is_used, text| if is_used { text } else { "" };
        let is_china = region.starts_with("cn-");
        let host = format!("s3{}{}.{region}.amazonaws.com", part(fips, "-fips"), part(dual_stack, ".dualstack"));
        Ok((fips || dual_stack || is_china).then(|| format!("https://{host}{}", part(is_china, ".cn"))))
    }
}

/// Whether a value means yes, for AWS's tools or for the client library.
pub(super) fn is_true(value: &str) -> bool {
    ["true", "1", "on", "yes", "y"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

/// A name with a dot would not match the service's wildcard certificate.
fn is_host_label(bucket: &str) -> bool {
    bucket.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// `None` if the bucket cannot be put there: its name does not fit, or the host is an IP address.
fn with_bucket_in_host(endpoint: &str, bucket: &str) -> Option<String> {
    let mut url = Url::parse(endpoint).ok().filter(|_| is_host_label(bucket))?;
    url.set_host(Some(&format!("{bucket}.{}", url.domain()?))).ok()?;
    Some(url.as_str().trim_end_matches('/').to_owned())
}
