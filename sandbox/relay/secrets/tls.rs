//! The TLS of both sides: a certificate authority for one sandbox, and the roots that real servers are verified against.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, NameConstraints,
};
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use time::{Duration, OffsetDateTime};

use super::verifier::Verifier;

const PROTOCOL: &[u8] = b"http/1.1";
const LIFETIME: Duration = Duration::days(365);
const PEM_LINE_BYTES: usize = 48;

/// Trusted certificates, in DER.
pub struct Roots(pub(super) BTreeSet<Vec<u8>>);

impl Roots {
    /// Those that this process trusts, and those in `files`. As in TLS libraries, what cannot be read is skipped.
    pub fn load(files: &BTreeSet<PathBuf>) -> Roots {
        let mut all = rustls_native_certs::load_native_certs().certs;
        for file in files.iter().filter(|file| file.is_file()) {
            let text = std::fs::read(file).unwrap_or_default();
            all.extend(CertificateDer::pem_slice_iter(&text).map_while(Result::ok));
        }
        Roots(all.iter().map(|certificate| certificate.to_vec()).collect())
    }

    pub fn to_pem(&self) -> String {
        let mut pem = String::new();
        for certificate in &self.0 {
            pem += "-----BEGIN CERTIFICATE-----\n";
            for line in certificate.chunks(PEM_LINE_BYTES) {
                STANDARD.encode_string(line, &mut pem);
                pem.push('\n');
            }
            pem += "-----END CERTIFICATE-----\n";
        }
        pem
    }
}

pub(super) struct Tls {
    pub authority_pem: String,
    pub authority_der: Vec<u8>,
    pub inside: Arc<ServerConfig>,
    pub outside: Arc<ClientConfig>,
}

impl Tls {
    pub(super) fn new(names: Vec<String>, roots: &Roots) -> io::Result<Tls> {
        let Issued { authority, certificate, key } = issue(names).map_err(io::Error::other)?;
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut inside = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![certificate], key.into()))
            .map_err(io::Error::other)?;
        inside.alpn_protocols = vec![PROTOCOL.to_vec()];

        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.0.iter().map(|der| CertificateDer::from(der.as_slice())));
        let mut outside = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(store.clone())
            .with_no_client_auth();
        // This fails without any root, and then no server is trusted anyway.
        if let Ok(usual) = WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider).build() {
            outside.dangerous().set_certificate_verifier(Arc::new(Verifier { usual, roots: roots.0.clone() }));
        }
        outside.alpn_protocols = vec![PROTOCOL.to_vec()];
        Ok(Tls {
            authority_pem: authority.pem(),
            authority_der: authority.der().to_vec(),
            inside: Arc::new(inside),
            outside: Arc::new(outside),
        })
    }
}

struct Issued {
    authority: rcgen::Certificate,
    certificate: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
}

/// Makes an authority that is limited to `names`, signs one certificate for all of them, and drops the authority's key.
fn issue(names: Vec<String>) -> Result<Issued, rcgen::Error> {
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "Sandbox authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.name_constraints = Some(NameConstraints {
        permitted_subtrees: names.iter().cloned().map(GeneralSubtree::DnsName).collect(),
        excluded_subtrees: Vec::new(),
    });
    let mut server = CertificateParams::new(names)?;
    server.distinguished_name.push(DnType::CommonName, "Sandbox relay");
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    // Python 3.13 verifies strictly, and needs the key usages and the identifier.
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    server.use_authority_key_identifier_extension = true;
    for params in [&mut authority, &mut server] {
        params.not_before = OffsetDateTime::now_utc() - Duration::DAY;
        params.not_after = params.not_before + LIFETIME;
    }

    let authority_key = KeyPair::generate()?;
    let signed = authority.self_signed(&authority_key)?;
    let key = KeyPair::generate()?;
    let certificate = server.signed_by(&key, &Issuer::new(authority, authority_key))?.der().clone();
    Ok(Issued { authority: signed, certificate, key: key.serialize_der().into() })
}
