//! TLS configurations: TLS 1.3 with ring, mutually authenticated by the zone's CA.
//!
//! Time comes from the caller's clock. Session resumption is disabled, so every connection's certificate is verified.

use std::fmt;
use std::sync::Arc;

use nexus_kernel::Clock;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme, version,
};

use super::certificates::{NodeIdentity, PeerCertificate};
use super::identity::{Fingerprint, ZoneId};

/// The application protocol by which the releases after 0.5.0 know each other. It is HTTP/2 under another name.
const MARKED_ALPN: &[u8] = b"nexus-h2";
/// The application protocol of release 0.5.0 and its predecessors.
const PLAIN_ALPN: &[u8] = b"h2";

/// Whether the other end of a connection has shown that its release is later than 0.5.0.
pub(crate) fn is_marked(session: &rustls::CommonState) -> bool {
    session.alpn_protocol() == Some(MARKED_ALPN)
}

/// The application protocols of a member, by preference.
fn protocols(identity: &NodeIdentity) -> Vec<Vec<u8>> {
    #[cfg(test)]
    if super::testing::UNMARKED.lock().contains(&identity.certificate().member) {
        return vec![PLAIN_ALPN.to_vec()];
    }
    #[cfg(not(test))]
    let _ = identity;
    vec![MARKED_ALPN.to_vec(), PLAIN_ALPN.to_vec()]
}

/// Builds the server configuration for one zone. A client certificate is optional, but must be from the zone's CA.
pub(crate) fn server(identity: &NodeIdentity, clock: &Arc<dyn Clock>) -> Result<ServerConfig, Error> {
    let provider = provider();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(identity.ca_der())?, Arc::clone(&provider))
        .allow_unauthenticated()
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    let (chain, key) = identity.chain();
    let mut config = ServerConfig::builder_with_details(provider, Time::of(clock))
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = protocols(identity);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Builds a member's client configuration. The server's certificate must name the member that is being called.
pub(crate) fn client(identity: &NodeIdentity, clock: &Arc<dyn Clock>) -> Result<ClientConfig, Error> {
    let provider = provider();
    let verifier = verifier(identity.ca_der(), &provider)?;
    let (chain, key) = identity.chain();
    let config = ClientConfig::builder_with_details(provider, Time::of(clock))
        .with_protocol_versions(&[&version::TLS13])?
        .with_webpki_verifier(verifier)
        .with_client_auth_cert(chain, key)?;
    Ok(finish(config, protocols(identity)))
}

/// Builds the client configuration for a non-member. It presents no certificate, and trusts any member certified by the
/// CA with the fingerprint `ca`.
pub(crate) fn anonymous(zone: ZoneId, ca: Fingerprint, clock: &Arc<dyn Clock>) -> Result<ClientConfig, Error> {
    let provider = provider();
    let config = ClientConfig::builder_with_details(Arc::clone(&provider), Time::of(clock))
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pinned { zone, ca, provider }))
        .with_no_client_auth();
    Ok(finish(config, vec![PLAIN_ALPN.to_vec()]))
}

/// Verifies that `ca` signed a member's certificate, and that it is currently valid.
pub(crate) fn verify_member(
    der: &CertificateDer<'_>,
    ca: &CertificateDer<'static>,
    parsed: &PeerCertificate,
    clock: &dyn Clock,
) -> Result<(), Error> {
    let name = server_name(&parsed.zone.member_dns_name(parsed.member))?;
    verifier(ca, &provider())?.verify_server_cert(der, &[], &name, &[], unix_time(clock)).map(|_| ())
}

/// Converts a DNS name to a TLS server name.
pub(crate) fn server_name(name: &str) -> Result<ServerName<'static>, Error> {
    ServerName::try_from(name.to_owned()).map_err(|error| Error::General(error.to_string()))
}

fn finish(mut config: ClientConfig, protocols: Vec<Vec<u8>>) -> ClientConfig {
    config.alpn_protocols = protocols;
    config.resumption = rustls::client::Resumption::disabled();
    config
}

fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    Arc::new(rustls::crypto::ring::default_provider())
}

fn roots(ca: &CertificateDer<'static>) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    Ok(Arc::new(roots))
}

fn verifier(ca: &CertificateDer<'static>, provider: &Arc<CryptoProvider>) -> Result<Arc<WebPkiServerVerifier>, Error> {
    WebPkiServerVerifier::builder_with_provider(roots(ca)?, Arc::clone(provider))
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

/// Adapts a [`Clock`] for rustls.
struct Time(Arc<dyn Clock>);

impl Time {
    fn of(clock: &Arc<dyn Clock>) -> Arc<Time> {
        Arc::new(Time(Arc::clone(clock)))
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Time")
    }
}

impl TimeProvider for Time {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(&*self.0))
    }
}

fn unix_time(clock: &dyn Clock) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_secs(u64::try_from(clock.now().sec).unwrap_or(0)))
}

/// Verifies a server against a CA that is known only by its fingerprint.
#[derive(Debug)]
struct Pinned {
    zone: ZoneId,
    ca: Fingerprint,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let ca = intermediates.iter().find(|der| Fingerprint::of(der) == self.ca).ok_or(unknown)?;
        let parsed =
            PeerCertificate::parse(end_entity).map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
        if parsed.zone != self.zone {
            return Err(Error::InvalidCertificate(CertificateError::NotValidForName));
        }
        let name = server_name(&parsed.zone.member_dns_name(parsed.member))?;
        verifier(&ca.clone().into_owned(), &self.provider)?.verify_server_cert(end_entity, &[], &name, &[], now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
