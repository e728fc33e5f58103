//! The server's certificates, and the pins by which tokens name its key.
//!
//! A client with a pin asks for the server name `PINNED_NAME`, and gets the certificate of the pinned key. Pinned
//! tokens therefore go on working when a server gets a real certificate.

use std::io;
use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};

pub use crate::certificate::CertificateStatus;
use crate::certificate::{Certificate, provider, read_certificates};

/// The server name of the certificate that a server makes for itself.
pub(crate) const PINNED_NAME: &str = "pinned.nexus.invalid";
/// Only API tokens and the tickets of jobs have pins. The tokens of an OpenID Connect provider contain dots of their own.
const PINNED_PREFIXES: [&str; 2] = ["nxs_", "nxj_"];

/// Returns a new private key, in PKCS#8.
pub fn generate_key() -> io::Result<Vec<u8>> {
    Ok(KeyPair::generate().map_err(io::Error::other)?.serialize_der())
}

fn pin_of(public_key: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, public_key))
}

/// Appends the SHA-256 hash of the server's public key to an API token.
pub fn pin_token(token: &str, key: &[u8]) -> io::Result<String> {
    let key = KeyPair::try_from(key).map_err(io::Error::other)?;
    Ok(format!("{token}.{}", pin_of(&key.subject_public_key_info())))
}

fn split_pin(token: &str) -> Option<(&str, &str)> {
    token.split_once('.').filter(|_| PINNED_PREFIXES.iter().any(|prefix| token.starts_with(prefix)))
}

/// Returns a token without its pin.
pub fn strip_pin(token: &str) -> &str {
    split_pin(token).map_or(token, |(token, _)| token)
}

/// The certificates of a server.
#[derive(Clone, Debug)]
pub struct Identity {
    own: Arc<CertifiedKey>,
    real: Option<Arc<Certificate>>,
}

impl Identity {
    /// Makes a certificate for `key`. `real` names the PEM files of a certificate chain and its key, for clients
    /// without a pin.
    pub fn new(key: &[u8], real: Option<(&Path, &Path)>) -> io::Result<Identity> {
        let pair = KeyPair::try_from(key).map_err(io::Error::other)?;
        let certificate = CertificateParams::new([PINNED_NAME.to_owned()]).and_then(|params| params.self_signed(&pair));
        let chain = vec![certificate.map_err(io::Error::other)?.der().clone()];
        let own = CertifiedKey::from_der(chain, PrivateKeyDer::Pkcs8(key.to_vec().into()), &provider());
        let real = real.map(|(chain, key)| Certificate::open(chain, key)).transpose()?.map(Arc::new);
        Ok(Identity { own: Arc::new(own.map_err(io::Error::other)?), real })
    }

    /// Reads the files of the real certificate again, if there is one, and describes it.
    pub fn certificate_status(&self) -> Option<CertificateStatus> {
        self.real.as_ref().map(|real| real.status())
    }

    pub(crate) fn into_config(self) -> io::Result<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let mut config = builder.map_err(io::Error::other)?.with_no_client_auth().with_cert_resolver(Arc::new(self));
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match &self.real {
            Some(real) if hello.server_name() != Some(PINNED_NAME) => Some(real.key()),
            _ => Some(self.own.clone()),
        }
    }
}

/// Whether the token names the server's key.
pub(crate) fn is_pinned(token: &str) -> bool {
    split_pin(token).is_some()
}

/// Trusts the token's pin if it has one, else the authorities in `ca_file`, else those of the system.
pub(crate) fn client_config(token: &str, ca_file: Option<&Path>) -> io::Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?;
    let builder = match split_pin(token) {
        Some((_, pin)) => {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(Pinned(pin.to_owned(), provider())))
        }
        None => {
            let mut roots = RootCertStore::empty();
            let system = || Ok(rustls_native_certs::load_native_certs().certs);
            roots.add_parsable_certificates(ca_file.map_or_else(system, read_certificates)?);
            builder.with_root_certificates(roots)
        }
    };
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Accepts the one key with this pin.
#[derive(Debug)]
struct Pinned(String, Arc<CryptoProvider>);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match pin_of(&ParsedCertificate::try_from(certificate)?.subject_public_key_info()) == self.0 {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.1.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.1.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.1.signature_verification_algorithms.supported_schemes()
    }
}
