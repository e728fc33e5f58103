//! A zone's CA, the nodes' keys, and the certificates that bind a key to a member.
//!
//! All keys are Ed25519. Time comes from the caller's clock.

use std::fmt;
use std::sync::{Arc, OnceLock};

use nexus_kernel::{Clock, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SanType,
    SerialNumber,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use time::{Duration, OffsetDateTime};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509CertificationRequest};

use super::identity::{Fingerprint, MembershipProofs, ZoneId, parse_dns_name};
use super::tls;
use crate::cluster::raft::MemberId;

/// How far certificates are backdated, to tolerate clock skew between nodes.
const SKEW: Duration = Duration::hours(24);
/// Lifetime of a member's certificate.
const NODE_VALIDITY: Duration = Duration::days(365);
/// Lifetime of a CA, which is never renewed.
const CA_VALIDITY: Duration = Duration::days(50 * 365);
/// Overrides [`NODE_VALIDITY`], in seconds, for tests. Only builds with debug assertions read it.
const VALIDITY_VARIABLE: &str = "NEXUS_CERTIFICATE_SECONDS";
/// A certificate is renewed when less than `1 / RENEWAL_PART` of its lifetime remains.
const RENEWAL_PART: i64 = 3;
/// Maximum size of a certificate or signing request, in bytes. Ours have about 600.
pub(crate) const MAX_DER: usize = 8 << 10;
/// Maximum size of a PEM text, in bytes.
const MAX_PEM: usize = 64 << 10;

/// Why a key, certificate or signing request was rejected or could not be created.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum PkiError {
    /// The signing request is invalid.
    #[error("invalid certificate signing request: {0}")]
    Request(String),
    /// The certificate is invalid.
    #[error("invalid certificate: {0}")]
    Certificate(String),
    /// The private key is invalid.
    #[error("invalid private key: {0}")]
    Key(String),
    /// Creation failed: the clock is out of range for a certificate, or the random number generator failed.
    #[error("cannot create a certificate: {0}")]
    Make(String),
}

/// A zone's certificate authority, including its private key.
pub(crate) struct ZoneCa {
    zone: ZoneId,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

/// A node's private key for one zone. It never leaves the node.
pub(crate) struct NodeKey(KeyPair);

/// The fields of a member's certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PeerCertificate {
    /// The zone's id.
    pub zone: ZoneId,
    /// The member's id.
    pub member: MemberId,
    /// SHA-256 of its DER.
    pub fingerprint: Fingerprint,
    /// SHA-256 of its public key.
    pub key: Fingerprint,
    /// The membership proofs added by its signer.
    pub proofs: MembershipProofs,
    /// The first second of validity, since the Unix epoch.
    pub not_before_s: i64,
    /// The last second of validity, since the Unix epoch.
    pub not_after_s: i64,
}

/// A node's credentials in one zone: its key, its certificate and the CA's certificate.
#[derive(Clone)]
pub(crate) struct NodeIdentity {
    certificate: PeerCertificate,
    chain: Vec<CertificateDer<'static>>,
    key: Arc<PrivatePkcs8KeyDer<'static>>,
    ca: CertificateDer<'static>,
}

impl ZoneCa {
    /// Creates the CA of a new zone. Fails only if the random number generator fails or the clock is out of range.
    pub(crate) fn create(zone: ZoneId, clock: &dyn Clock) -> Result<ZoneCa, PkiError> {
        let key = KeyPair::generate_for(&PKCS_ED25519).map_err(creation_failed)?;
        let mut params = params(&zone.dns_name(), clock, CA_VALIDITY)?;
        // The CA may sign members only, never another CA.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(creation_failed)?.der().clone();
        Ok(ZoneCa { zone, certificate, issuer: Issuer::new(params, key) })
    }

    /// Returns the certificate and private key as PEM. The result must be kept secret.
    pub(crate) fn to_pem(&self) -> String {
        format!("{}{}", certificate_pem(&self.certificate), self.issuer.key().serialize_pem())
    }

    /// Parses the output of [`ZoneCa::to_pem`], and verifies that the key matches the certificate.
    pub(crate) fn from_pem(text: &str) -> Result<ZoneCa, PkiError> {
        let key = read_key(text)?;
        let certificate = read_certificate(text)?;
        let zone = parse_ca(&certificate, |parsed| {
            if parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw() {
                Ok(())
            } else {
                Err(PkiError::Key("it does not match the CA's certificate".into()))
            }
        })?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(bad_certificate)?;
        Ok(ZoneCa { zone, certificate, issuer })
    }

    /// Returns the zone's id.
    #[cfg(test)]
    fn zone(&self) -> ZoneId {
        self.zone
    }

    /// Returns the CA's certificate, DER.
    pub(crate) fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the fingerprint of the CA's certificate, which invitations pin.
    #[cfg(test)]
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }

    /// Issues a one-year certificate for `member` from a PKCS#10 request in DER.
    ///
    /// Only the request's public key is used. It must be Ed25519 and must have signed the request. The caller is
    /// responsible for authorising the requester.
    ///
    /// `prove` computes membership proofs, for the subject's organizational unit, from the fingerprint of that key.
    pub(crate) fn sign(
        &self,
        csr: &[u8],
        member: MemberId,
        prove: impl FnOnce(&Fingerprint) -> MembershipProofs,
        clock: &dyn Clock,
    ) -> Result<Vec<u8>, PkiError> {
        let request = parse_csr(csr)?;
        let mut params = params(&self.zone.member_dns_name(member), clock, node_validity())?;
        let proofs = prove(&Fingerprint::of(request.public_key.der_bytes()));
        if proofs != MembershipProofs::default() {
            params.distinguished_name.push(DnType::OrganizationalUnitName, proofs.to_string());
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let signed = params.signed_by(&request.public_key, &self.issuer).map_err(creation_failed)?;
        Ok(signed.der().to_vec())
    }
}

impl fmt::Debug for ZoneCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZoneCa").field("zone", &self.zone).finish_non_exhaustive()
    }
}

impl NodeKey {
    /// Generates a key.
    pub(crate) fn create() -> Result<NodeKey, PkiError> {
        KeyPair::generate_for(&PKCS_ED25519).map(NodeKey).map_err(creation_failed)
    }

    /// Returns the key as PEM, for a file that only this node can read.
    pub(crate) fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Parses the output of [`NodeKey::to_pem`].
    pub(crate) fn from_pem(text: &str) -> Result<NodeKey, PkiError> {
        read_key(text).map(NodeKey)
    }

    /// SHA-256 of the public key.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.0.public_key_raw())
    }

    /// Creates a PKCS#10 signing request for this key, in DER.
    pub(crate) fn csr(&self) -> Result<Vec<u8>, PkiError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        Ok(params.serialize_request(&self.0).map_err(creation_failed)?.der().to_vec())
    }

    /// Combines this key with its certificate for use in TLS. The certificate must be for this key, signed by `ca`, and
    /// currently valid. Both are DER.
    pub(crate) fn identity(&self, certificate: &[u8], ca: &[u8], clock: &dyn Clock) -> Result<NodeIdentity, PkiError> {
        let peer = PeerCertificate::verify(certificate, ca, clock)?;
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(bad_certificate)?;
        if parsed.public_key().subject_public_key.data.as_ref() != self.0.public_key_raw() {
            return Err(PkiError::Certificate("it does not match this node's key".into()));
        }
        let ca = CertificateDer::from(ca.to_vec());
        Ok(NodeIdentity {
            certificate: peer,
            // The chain includes the CA for joining nodes, which know only its fingerprint.
            chain: vec![CertificateDer::from(certificate.to_vec()), ca.clone()],
            key: Arc::new(PrivatePkcs8KeyDer::from(self.0.serialize_der())),
            ca,
        })
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeKey(..)")
    }
}

impl PeerCertificate {
    /// Verifies that `ca` signed the certificate for a member of its zone, and that it is currently valid. Both are
    /// DER.
    pub(crate) fn verify(der: &[u8], ca: &[u8], clock: &dyn Clock) -> Result<PeerCertificate, PkiError> {
        let certificate = PeerCertificate::parse(der)?;
        let ca = CertificateDer::from(ca.to_vec());
        let zone = parse_ca(&ca, |_| Ok(()))?;
        if zone != certificate.zone {
            return Err(PkiError::Certificate(format!(
                "it is for zone {}, but its CA is for zone {zone}",
                certificate.zone
            )));
        }
        tls::verify_member(&CertificateDer::from(der.to_vec()), &ca, &certificate, clock)
            .map_err(|error| PkiError::Certificate(error.to_string()))?;
        Ok(certificate)
    }

    /// Returns the zone that a certificate names, without verifying the signature.
    pub(crate) fn zone_of(der: &[u8]) -> Option<ZoneId> {
        PeerCertificate::parse(der).ok().map(|parsed| parsed.zone)
    }

    /// Parses a certificate without verifying the signature.
    pub(crate) fn parse(der: &[u8]) -> Result<PeerCertificate, PkiError> {
        let parsed = parse_certificate(der)?;
        let names = parsed.subject_alternative_name().map_err(bad_certificate)?;
        let name = match names.map(|names| names.value.general_names.as_slice()) {
            Some([GeneralName::DNSName(name)]) => *name,
            _ => return Err(PkiError::Certificate("it does not have exactly one name".into())),
        };
        let unit = parsed.subject().iter_organizational_unit().next().and_then(|unit| unit.as_str().ok());
        match parse_dns_name(name) {
            Some((zone, Some(member))) => Ok(PeerCertificate {
                zone,
                member,
                fingerprint: Fingerprint::of(der),
                key: Fingerprint::of(parsed.public_key().subject_public_key.data.as_ref()),
                proofs: MembershipProofs::parse(unit.unwrap_or_default()),
                not_before_s: parsed.validity().not_before.timestamp(),
                not_after_s: parsed.validity().not_after.timestamp(),
            }),
            _ => Err(PkiError::Certificate(format!("its name {name:?} is not that of a zone member"))),
        }
    }
}

impl PeerCertificate {
    /// Returns the certificate's lifetime in seconds, excluding the backdating.
    pub(super) fn lifetime_s(&self) -> i64 {
        self.not_after_s.saturating_sub(self.not_before_s).saturating_sub(SKEW.whole_seconds())
    }

    /// Returns whether the certificate should be renewed: two thirds of its lifetime have passed, or it is not valid
    /// yet because it was issued with a wrong clock.
    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        let left = self.not_after_s.saturating_sub(now.sec);
        now.sec < self.not_before_s || left.saturating_mul(RENEWAL_PART) < self.lifetime_s()
    }
}

impl NodeIdentity {
    /// Returns the parsed certificate.
    pub(crate) fn certificate(&self) -> &PeerCertificate {
        &self.certificate
    }

    /// Returns the certificate, DER.
    #[cfg(test)]
    fn certificate_der(&self) -> &[u8] {
        self.chain.first().map_or(&[], |der| der)
    }

    /// Returns the CA's certificate, DER.
    pub(crate) fn ca(&self) -> &[u8] {
        &self.ca
    }

    pub(crate) fn ca_der(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    pub(crate) fn chain(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        (self.chain.clone(), PrivateKeyDer::Pkcs8(self.key.clone_key()))
    }
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeIdentity").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// Parses a signing request, and verifies its signature and key type.
fn parse_csr(der: &[u8]) -> Result<CertificateSigningRequestParams, PkiError> {
    let refused = |why: &str| PkiError::Request(why.into());
    if der.len() > MAX_DER {
        return Err(refused("it is too long"));
    }
    match X509CertificationRequest::from_der(der) {
        Ok(([], _)) => {}
        Ok(_) => return Err(refused("it has trailing data")),
        Err(_) => return Err(refused("it is not a PKCS#10 request")),
    }
    let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(der))
        .map_err(|error| PkiError::Request(error.to_string()))?;
    if request.public_key.algorithm() != &PKCS_ED25519 {
        return Err(refused("its key is not Ed25519"));
    }
    Ok(request)
}

fn parse_certificate(der: &[u8]) -> Result<X509Certificate<'_>, PkiError> {
    if der.len() > MAX_DER {
        return Err(PkiError::Certificate("it is too long".into()));
    }
    match X509Certificate::from_der(der) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err(PkiError::Certificate("it has trailing data".into())),
        Err(error) => Err(bad_certificate(error)),
    }
}

/// Parses a CA certificate, runs `check` on it, and returns its zone.
fn parse_ca(der: &[u8], check: impl FnOnce(&X509Certificate<'_>) -> Result<(), PkiError>) -> Result<ZoneId, PkiError> {
    let parsed = parse_certificate(der)?;
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let zone = match name.and_then(parse_dns_name) {
        Some((zone, None)) if parsed.is_ca() => zone,
        _ => return Err(PkiError::Certificate("it is not a zone's CA certificate".into())),
    };
    check(&parsed)?;
    Ok(zone)
}

/// Returns the lifetime of new member certificates.
fn node_validity() -> Duration {
    static SHORT: OnceLock<Option<i64>> = OnceLock::new();
    let short = SHORT.get_or_init(|| {
        let text = cfg!(debug_assertions).then(|| std::env::var(VALIDITY_VARIABLE).ok()).flatten();
        text.and_then(|text| text.parse().ok())
    });
    short.map_or(NODE_VALIDITY, Duration::seconds)
}

/// Returns the parameters common to CA and member certificates.
fn params(name: &str, clock: &dyn Clock, validity: Duration) -> Result<CertificateParams, PkiError> {
    let now = OffsetDateTime::from_unix_timestamp(clock.now().sec).map_err(creation_failed)?;
    let end = |time: Option<OffsetDateTime>| time.ok_or_else(|| PkiError::Make("the clock is out of range".into()));
    let mut serial = [0; 16];
    SystemRandom::new().fill(&mut serial).map_err(|_| PkiError::Make("no random numbers".into()))?;
    let mut params = CertificateParams::default();
    params.not_before = end(now.checked_sub(SKEW))?;
    params.not_after = end(now.checked_add(validity))?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = vec![SanType::DnsName(name.try_into().map_err(creation_failed)?)];
    Ok(params)
}

fn read_key(text: &str) -> Result<KeyPair, PkiError> {
    if text.len() > MAX_PEM {
        return Err(PkiError::Key("the text is too long".into()));
    }
    let der = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes()).map_err(|error| PkiError::Key(error.to_string()))?;
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519).map_err(|error| PkiError::Key(error.to_string()))
}

fn read_certificate(text: &str) -> Result<CertificateDer<'static>, PkiError> {
    CertificateDer::from_pem_slice(text.as_bytes()).map_err(bad_certificate)
}

/// A certificate as PEM, for a file.
fn certificate_pem(der: &[u8]) -> String {
    use base64::Engine;
    let encoded = base64::engine::general_purpose::STANDARD.encode(der);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in encoded.as_bytes().chunks(64) {
        out.extend(line.iter().map(|byte| char::from(*byte)));
        out.push('\n');
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out
}

fn creation_failed(error: impl fmt::Display) -> PkiError {
    PkiError::Make(error.to_string())
}

fn bad_certificate(error: impl fmt::Display) -> PkiError {
    PkiError::Certificate(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::pki::testing::TestClock;

    const DAY_S: i64 = 24 * 3600;
    const YEAR_S: i64 = 365 * DAY_S;

    #[test]
    fn certificates_are_issued_verified_and_renewed() {
        let clock = TestClock::new();
        let zone = ZoneId([3; 16]);
        let ca = ZoneCa::create(zone, &*clock).unwrap();
        let again = ZoneCa::from_pem(&ca.to_pem()).unwrap();
        assert_eq!((again.zone(), again.fingerprint()), (zone, ca.fingerprint()));
        let key = NodeKey::create().unwrap();
        let key = NodeKey::from_pem(&key.to_pem()).unwrap();
        // The CA parsed from PEM issues certificates that verify against the original.
        let der = again.sign(&key.csr().unwrap(), MemberId(7), |_| Default::default(), &*clock).unwrap();
        let identity = key.identity(&der, ca.certificate(), &*clock).unwrap();
        let expected = PeerCertificate {
            proofs: MembershipProofs::default(),
            zone,
            member: MemberId(7),
            fingerprint: Fingerprint::of(&der),
            key: key.fingerprint(),
            not_before_s: clock.now().sec - DAY_S,
            not_after_s: clock.now().sec + YEAR_S,
        };
        assert_eq!(*identity.certificate(), expected);
        assert_eq!(expected.lifetime_s(), YEAR_S);
        clock.advance(YEAR_S * 2 / 3);
        assert!(!expected.is_due(clock.now()));
        clock.advance(1);
        assert!(expected.is_due(clock.now()));
        let renewed = ca.sign(&key.csr().unwrap(), MemberId(7), |_| Default::default(), &*clock).unwrap();
        let renewed = key.identity(&renewed, ca.certificate(), &*clock).unwrap();
        assert_eq!((renewed.certificate().member, renewed.certificate().key), (MemberId(7), expected.key));
        assert_ne!(renewed.certificate().fingerprint, expected.fingerprint);
        clock.advance(YEAR_S / 3 + 1);
        assert!(matches!(PeerCertificate::verify(&der, ca.certificate(), &*clock), Err(PkiError::Certificate(_))));
        clock.advance(-2 * YEAR_S);
        assert!(renewed.certificate().is_due(clock.now()), "issued by a clock that was far ahead");
        clock.advance(2 * YEAR_S);
        assert!(PeerCertificate::verify(renewed.certificate_der(), ca.certificate(), &*clock).is_ok());
    }

    #[test]
    fn a_wrong_ca_or_key_is_rejected() {
        let clock = TestClock::new();
        let ca = ZoneCa::create(ZoneId([1; 16]), &*clock).unwrap();
        let twin = ZoneCa::create(ZoneId([1; 16]), &*clock).unwrap();
        let other = ZoneCa::create(ZoneId([2; 16]), &*clock).unwrap();
        let key = NodeKey::create().unwrap();
        let der = ca.sign(&key.csr().unwrap(), MemberId(7), |_| Default::default(), &*clock).unwrap();
        for wrong in [&twin, &other] {
            assert!(PeerCertificate::verify(&der, wrong.certificate(), &*clock).is_err());
        }
        let thief = NodeKey::create().unwrap();
        assert!(matches!(thief.identity(&der, ca.certificate(), &*clock), Err(PkiError::Certificate(_))));
        assert!(PeerCertificate::verify(ca.certificate(), ca.certificate(), &*clock).is_err(), "a CA is not a member");
        assert!(PeerCertificate::verify(&der, &der, &*clock).is_err(), "a member is not a CA");
        // The certificate of one CA with the key of another.
        let mixed = format!("{}{}", certificate_pem(ca.certificate()), twin.issuer.key().serialize_pem());
        assert!(matches!(ZoneCa::from_pem(&mixed), Err(PkiError::Key(_))));
    }

    #[test]
    fn only_the_verified_ed25519_key_of_a_request_is_used() {
        let clock = TestClock::new();
        let ca = ZoneCa::create(ZoneId([1; 16]), &*clock).unwrap();
        // The request claims to be another member, and a CA.
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut greedy = params(&ca.zone().member_dns_name(MemberId(1)), &*clock, CA_VALIDITY).unwrap();
        greedy.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        greedy.serial_number = None;
        let csr = greedy.serialize_request(&key).unwrap().der().to_vec();
        let der = ca.sign(&csr, MemberId(9), |_| Default::default(), &*clock).unwrap();
        let parsed = PeerCertificate::verify(&der, ca.certificate(), &*clock).unwrap();
        assert_eq!(parsed.member, MemberId(9));
        assert!(!parse_certificate(&der).unwrap().is_ca());
        let p256 = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let csr = CertificateParams::default().serialize_request(&p256).unwrap().der().to_vec();
        assert_eq!(
            ca.sign(&csr, MemberId(9), |_| Default::default(), &*clock),
            Err(PkiError::Request("its key is not Ed25519".into()))
        );
        let mut forged = NodeKey::create().unwrap().csr().unwrap();
        *forged.last_mut().unwrap() ^= 1;
        assert!(matches!(ca.sign(&forged, MemberId(9), |_| Default::default(), &*clock), Err(PkiError::Request(_))));
        let long = [NodeKey::create().unwrap().csr().unwrap(), vec![0]].concat();
        assert_eq!(
            ca.sign(&long, MemberId(9), |_| Default::default(), &*clock),
            Err(PkiError::Request("it has trailing data".into()))
        );
    }
}
