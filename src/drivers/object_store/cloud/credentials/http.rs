//! [`HttpSettings`]: whether a bucket may be reached without TLS, and which certificate authorities are trusted.

use std::fmt;
use std::path::Path;
use std::sync::LazyLock;

use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use object_store::{Certificate, ClientOptions};
use reqwest::Url;

use super::text;

/// Settings that every HTTP client of one bucket must have.
#[derive(Clone, Default)]
pub(crate) struct HttpSettings {
    allows_http: bool,
    /// Trusted in addition to the system's. The two libraries each have a type of their own for them.
    authorities: Vec<(Certificate, reqwest::Certificate)>,
}

impl HttpSettings {
    /// For a service at `endpoint`, or at its provider's usual address.
    pub(super) fn at(endpoint: Option<&str>) -> HttpSettings {
        HttpSettings { allows_http: endpoint.is_some_and(|url| url.starts_with("http://")), authorities: Vec::new() }
    }

    /// Also trusts the certificates in a PEM file. Without TLS, the file is not read.
    pub(super) fn trusting(self, bundle: Option<&Path>) -> CodedResult<HttpSettings> {
        let Some(path) = bundle.filter(|_| !self.allows_http) else { return Ok(self) };
        let failed = |why: &dyn fmt::Display| {
            error!(
                InvalidInput,
                "cannot use the CA bundle {}: {why}; check AWS_CA_BUNDLE or ca_bundle",
                printable(path)
            )
        };
        let pem = text::read(path).map_err(|error| failed(&error))?;
        match (Certificate::from_pem_bundle(pem.as_bytes()), reqwest::Certificate::from_pem_bundle(pem.as_bytes())) {
            (Ok(one), Ok(other)) if !one.is_empty() => {
                Ok(HttpSettings { authorities: one.into_iter().zip(other).collect(), ..self })
            }
            _ => Err(failed(&"expected certificates in PEM format")),
        }
    }

    /// Applies them to a client of the client library.
    pub(crate) fn apply(&self, options: ClientOptions) -> ClientOptions {
        let authorities = self.authorities.iter().map(|(certificate, _)| certificate.clone());
        let options = options.with_allow_http(self.allows_http).with_no_system_certificates(self.skips_system());
        authorities.fold(options, ClientOptions::with_root_certificate)
    }

    /// Starts a plain HTTP client that has them.
    pub(crate) fn client_builder(&self) -> reqwest::ClientBuilder {
        let authorities = self.authorities.iter().map(|(_, certificate)| certificate.clone());
        let builder = reqwest::Client::builder().https_only(!self.allows_http);
        if self.skips_system() { builder.tls_certs_only(authorities) } else { builder.tls_certs_merge(authorities) }
    }

    /// A client cannot be built on an empty trust store, although plain HTTP needs none.
    fn skips_system(&self) -> bool {
        static IS_EMPTY: LazyLock<bool> = LazyLock::new(|| rustls_native_certs::load_native_certs().certs.is_empty());
        self.allows_http && *IS_EMPTY
    }
}

impl fmt::Debug for HttpSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpSettings").field("allows_http", &self.allows_http).finish_non_exhaustive()
    }
}

/// Checks the address that the setting `name` gives, and returns it without a trailing slash. The error does not
/// repeat the address, which may hold a password.
pub(super) fn endpoint(name: &str, text: &str) -> CodedResult<String> {
    let url = Url::parse(text).ok().filter(|url| {
        let is_plain = url.username().is_empty() && url.password().is_none() && url.query().is_none();
        is_plain && matches!(url.scheme(), "http" | "https") && url.as_str().parse::<http::Uri>().is_ok()
    });
    let url = url.ok_or_else(|| {
        error!(InvalidInput, "invalid {name}: expected https://HOST[:PORT], without a user or password")
    })?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}
