//! [`Verifier`]: checks a server's certificate as libpq does.
//!
//! The recipes in PostgreSQL's manual give certificates that the rules of the web reject: of X.509 version 1, or
//! self-signed and marked as an authority, and with the host only in the common name. All others go by those rules.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Version};

/// The most authorities between a certificate of version 1 and its root.
const MAX_INTERMEDIATES: u32 = 4;

#[derive(Debug)]
pub(crate) struct Verifier {
    /// If there are none, any certificate is accepted.
    roots: Vec<CertificateDer<'static>>,
    anchors: RootCertStore,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(
        roots: Vec<CertificateDer<'static>>,
        checks_name: bool,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Verifier {
        let mut anchors = RootCertStore::empty();
        anchors.add_parsable_certificates(roots.iter().cloned());
        Verifier { roots, anchors, checks_name, algorithms }
    }

    /// Follows the issuers of a certificate of version 1 up to a root.
    fn check_issuers(&self, leaf: &X509Certificate<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        let roots: Vec<_> = self.roots.iter().filter_map(|root| parse(root).ok()).collect();
        let intermediates = intermediates.iter().map(|one| parse(one)).collect::<Result<Vec<_>, _>>()?;
        let mut current = leaf;
        for depth in 0..=MAX_INTERMEDIATES {
            if roots.iter().any(|root| has_issued(root, current, depth)) {
                return Ok(());
            }
            match intermediates.iter().find(|one| one.is_ca() && has_issued(one, current, depth)) {
                Some(issuer) => current = issuer,
                None => break,
            }
        }
        Err(CertificateError::UnknownIssuer.into())
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?.1)
}

/// Whether `issuer` has signed `subject`, and may have with `depth` authorities below itself. Name constraints are not
/// evaluated, so an issuer that has any is not accepted.
fn has_issued(issuer: &X509Certificate<'_>, subject: &X509Certificate<'_>, depth: u32) -> bool {
    let max_depth = issuer.basic_constraints().ok().flatten().and_then(|limits| limits.value.path_len_constraint);
    issuer.subject() == subject.issuer()
        && issuer.validity().is_valid()
        && (issuer.is_ca() || issuer.version() == X509Version::V1)
        && max_depth.is_none_or(|max_depth| depth <= max_depth)
        && issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
        && matches!(issuer.name_constraints(), Ok(None))
        && ![OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&subject.signature_algorithm.algorithm)
        && subject.verify_signature(Some(issuer.public_key())).is_ok()
}

/// Whether the common name is the host's. It counts only if there is no alternative name of the host's kind.
fn has_common_name(certificate: &X509Certificate<'_>, host: &ServerName<'_>) -> bool {
    let is_name = matches!(host, ServerName::DnsName(_));
    let Ok(alternatives) = certificate.subject_alternative_name() else { return false };
    let mut alternatives = alternatives.iter().flat_map(|extension| &extension.value.general_names);
    let has_alternative = alternatives.any(|name| match name {
        GeneralName::DNSName(_) => is_name,
        GeneralName::IPAddress(_) => !is_name,
        _ => false,
    });
    let host = host.to_str();
    let wildcard = host.split_once('.').filter(|_| is_name).map(|(_, domain)| format!("*.{domain}"));
    let common = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let matches =
        |name: &str| name.eq_ignore_ascii_case(&host) || wildcard.is_some_and(|it| name.eq_ignore_ascii_case(&it));
    !has_alternative && common.is_some_and(matches)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.roots.is_empty() {
            return Ok(ServerCertVerified::assertion());
        }
        let leaf = parse(certificate)?;
        let is_root = self.roots.contains(certificate);
        if !is_root && leaf.version() != X509Version::V1 {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.anchors, intermediates, now, self.algorithms.all)?;
        } else if !leaf.validity().is_valid() {
            return Err(CertificateError::Expired.into());
        } else if !is_root {
            self.check_issuers(&leaf, intermediates)?;
        }
        // The rules of the web apply an authority's name constraints only to alternative names.
        let mut issuers = intermediates.iter().chain(&self.roots).filter_map(|one| parse(one).ok());
        let trusts_common_name =
            has_common_name(&leaf, name) && issuers.all(|one| matches!(one.name_constraints(), Ok(None)));
        if self.checks_name && !trusts_common_name {
            let parsed = ParsedCertificate::try_from(certificate).map_err(|_| CertificateError::NotValidForName)?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let leaf = parse(certificate)?;
        if leaf.version() != X509Version::V1 {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        }
        let key = &leaf.public_key().subject_public_key.data;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        let mut algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        let is_valid =
            algorithms.any(|algorithm| algorithm.verify_signature(key, message, signature.signature()).is_ok());
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let leaf = parse(certificate)?;
        verify_tls13_signature_with_raw_key(message, &leaf.public_key().raw.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
