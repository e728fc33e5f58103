//! The TLS client for libpq's parameters.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::read_small;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, SupportedProtocolVersion, version};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::certificates::Verifier;
use super::parameters::{Environment, Parameters};

/// libpq's `sslmode`, with `allow` as `Prefer`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Disable,
    Prefer,
    Require,
    VerifyIssuer,
    VerifyName,
}

const LEVELS: [(&str, Level); 6] = [
    ("disable", Level::Disable),
    ("allow", Level::Prefer),
    ("prefer", Level::Prefer),
    ("require", Level::Require),
    ("verify-ca", Level::VerifyIssuer),
    ("verify-full", Level::VerifyName),
];
/// The names of the protocol's versions, with their minor numbers.
const VERSIONS: [(&str, u8); 4] = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];

/// Whether and how connections are encrypted.
pub(crate) struct TlsOptions {
    pub mode: SslMode,
    /// A PEM file of trusted authorities. Without any trusted ones, the server is not authenticated.
    root_file: Option<PathBuf>,
    trusts_system: bool,
    checks_name: bool,
    sends_name: bool,
    versions: Vec<&'static SupportedProtocolVersion>,
    client: Option<ClientFiles>,
}

/// The PEM files with which the client authenticates itself.
struct ClientFiles {
    certificate: PathBuf,
    key: PathBuf,
}

impl TlsOptions {
    pub(super) fn take(given: &mut Parameters, environment: Environment<'_>) -> CodedResult<TlsOptions> {
        let root = given.take("sslrootcert");
        let names_system = root.as_deref() == Some("system");
        let level = given.take_choice("sslmode", &LEVELS)?;
        let level = level.unwrap_or(if names_system { Level::VerifyName } else { Level::Prefer });
        let checks_name = level == Level::VerifyName;
        // Anyone can get a certificate from a public authority, so without the name it proves nothing.
        if names_system && !checks_name && level != Level::Disable {
            return Err(error!(InvalidInput, "sslrootcert=system needs sslmode=verify-full"));
        }
        let users_own = environment("HOME").map(|home| Path::new(&home).join(".postgresql/root.crt"));
        let root_file = match &root {
            _ if names_system || level == Level::Disable => None,
            Some(file) => Some(file.into()),
            None => users_own.filter(|file| (checks_name || level == Level::VerifyIssuer) && file.is_file()),
        };
        if level == Level::VerifyIssuer && root_file.is_none() {
            return Err(error!(InvalidInput, "sslmode=verify-ca needs sslrootcert=FILE"));
        }
        let lowest = given.take_choice("ssl_min_protocol_version", &VERSIONS)?.unwrap_or(0);
        let highest = given.take_choice("ssl_max_protocol_version", &VERSIONS)?.unwrap_or(u8::MAX);
        let supported = [(2, &version::TLS12), (3, &version::TLS13)].into_iter();
        let offers_certificate =
            given.take_choice("sslcertmode", &[("disable", false), ("allow", true)])?.unwrap_or(true);
        let client = match (given.take("sslcert"), given.take("sslkey")) {
            (Some(certificate), key) if offers_certificate => {
                Some(ClientFiles { key: key.as_ref().unwrap_or(&certificate).into(), certificate: certificate.into() })
            }
            _ => None,
        };
        given.take("sslcompression");
        Ok(TlsOptions {
            mode: match level {
                Level::Disable => SslMode::Disable,
                Level::Prefer => SslMode::Prefer,
                Level::Require | Level::VerifyIssuer | Level::VerifyName => SslMode::Require,
            },
            root_file,
            trusts_system: checks_name && (names_system || root.is_none()),
            checks_name,
            sends_name: given.take_number("sslsni")? != Some(0),
            versions: supported.filter(|(minor, _)| (lowest..=highest).contains(minor)).map(|(_, it)| it).collect(),
            client,
        })
    }

    /// Reads the certificates, and creates a connector.
    pub(super) fn connector(&self) -> CodedResult<MakeRustlsConnect> {
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots =
            self.root_file.as_deref().map_or(Ok(Vec::new()), |file| read_certificates("sslrootcert", file))?;
        if self.trusts_system {
            roots.extend(rustls_native_certs::load_native_certs().certs);
            if roots.is_empty() {
                return Err(error!(InvalidInput, "the system's trust store contains no certificate"));
            }
        }
        let verifier = Verifier::new(roots, self.checks_name, provider.signature_verification_algorithms);
        let builder = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&self.versions);
        let builder = builder.map_err(|_| error!(Unsupported, "the URL allows neither TLS 1.2 nor TLS 1.3"))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.client {
            None => builder.with_no_client_auth(),
            Some(files) => {
                let unusable = |error: &dyn std::fmt::Display| {
                    error!(InvalidInput, "cannot use sslkey {}: {error}", files.key.display())
                        .hint("give a PEM file without a passphrase")
                };
                let chain = read_certificates("sslcert", &files.certificate)?;
                let pem = read_small(&files.key).map_err(|error| unusable(&error))?;
                let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| unusable(&error))?;
                let key = provider.key_provider.load_private_key(key).map_err(|error| unusable(&error))?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
            }
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        config.enable_sni = self.sends_name;
        Ok(MakeRustlsConnect::new(config))
    }
}

fn read_certificates(parameter: &str, file: &Path) -> CodedResult<Vec<CertificateDer<'static>>> {
    let source = format!("{parameter} {}", file.display());
    let pem = read_small(file).map_err(|error| error!(InvalidInput, "cannot read {source}: {error}"))?;
    let read = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let certificates = read.map_err(|error| error!(InvalidInput, "cannot read {source}: {error}"))?;
    if certificates.is_empty() {
        Err(error!(InvalidInput, "{source} contains no certificate"))
    } else {
        Ok(certificates)
    }
}
