//! [`Certificate`]: a server's certificate from an authority, which follows its files when they are renewed.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// Handshakes read the files at most this often.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// What a server presents to the clients whose token has no pin.
#[derive(Debug)]
pub(crate) struct Certificate {
    chain_file: PathBuf,
    key_file: PathBuf,
    state: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    key: Arc<CertifiedKey>,
    status: CertificateStatus,
    read_at: Instant,
}

/// The certificate that is being presented. Times are in seconds since 1970.
#[derive(Clone, Debug)]
pub struct CertificateStatus {
    pub not_before: i64,
    pub not_after: i64,
    /// Why the files cannot be used, if they have changed since.
    pub reload_error: Option<String>,
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(crate) fn unusable(what: &str, file: &Path, error: impl Display) -> io::Error {
    io::Error::other(format!("cannot use the {what} in {}: {error}", printable(file)))
}

pub(crate) fn read_certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    match read_pem(file).and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>()) {
        Ok(all) if all.is_empty() => Err(unusable("certificate", file, "it has none in PEM format")),
        read => read.map_err(|error| unusable("certificate", file, error)),
    }
}

fn read_pem(file: &Path) -> Result<Vec<u8>, rustls::pki_types::pem::Error> {
    nexus_kernel::util::text::read_small(file).map(String::into_bytes).map_err(rustls::pki_types::pem::Error::Io)
}

fn load(chain_file: &Path, key_file: &Path) -> io::Result<Loaded> {
    let private = read_pem(key_file).and_then(|pem| PrivateKeyDer::from_pem_slice(&pem));
    let private = private.map_err(|error| unusable("private key", key_file, error))?;
    let key = CertifiedKey::from_der(read_certificates(chain_file)?, private, &provider());
    let key = key.map_err(|error| unusable("private key", key_file, error))?;
    let leaf = key.end_entity_cert().map_err(|error| unusable("certificate", chain_file, error))?;
    let parsed = x509_parser::parse_x509_certificate(leaf);
    let (_, parsed) = parsed.map_err(|error| unusable("certificate", chain_file, error))?;
    let validity = parsed.validity();
    let status = CertificateStatus {
        not_before: validity.not_before.timestamp(),
        not_after: validity.not_after.timestamp(),
        reload_error: None,
    };
    Ok(Loaded { key: Arc::new(key), status, read_at: Instant::now() })
}

impl Certificate {
    pub(crate) fn open(chain_file: &Path, key_file: &Path) -> io::Result<Certificate> {
        let state = Mutex::new(load(chain_file, key_file)?);
        Ok(Certificate { chain_file: chain_file.to_owned(), key_file: key_file.to_owned(), state })
    }

    /// The certificate for a handshake.
    pub(crate) fn key(&self) -> Arc<CertifiedKey> {
        if self.state.lock().read_at.elapsed() >= RELOAD_INTERVAL {
            self.reload();
        }
        self.state.lock().key.clone()
    }

    pub(crate) fn status(&self) -> CertificateStatus {
        self.reload();
        self.state.lock().status.clone()
    }

    /// A renewal writes two files, one after the other. The old pair stays until the new one is whole.
    fn reload(&self) {
        self.state.lock().read_at = Instant::now();
        let loaded = load(&self.chain_file, &self.key_file);
        let mut state = self.state.lock();
        match loaded {
            Ok(loaded) => {
                if loaded.key.cert != state.key.cert {
                    tracing::info!("presenting the new certificate in {}", self.chain_file.display());
                }
                *state = loaded;
            }
            Err(error) => state.status.reload_error = Some(error.to_string()),
        }
    }
}
