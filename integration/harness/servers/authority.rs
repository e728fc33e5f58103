//! A certificate authority, and a server certificate that it has issued for 127.0.0.1.

use std::path::PathBuf;

use crate::failure::Check;
use crate::janitor::Janitor;
use crate::tool::Tool;

/// A new certificate authority in a temporary directory.
pub struct Authority(Janitor);

impl Authority {
    /// Creates the keys and certificates.
    pub fn new() -> Check<Authority> {
        let script = "
            issue() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \"$@\"; }
            issue -subj /CN=authority -keyout ca.key -out ca.crt
            issue -subj /CN=server -keyout server.key -out server.crt -CA ca.crt -CAkey ca.key \
                -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1";
        Authority::from_script(script)
    }

    /// Creates `ca.crt`, `server.crt` and `server.key` with a shell script.
    pub fn from_script(script: &str) -> Check<Authority> {
        let dir = Janitor::temporary()?;
        Tool::shell(&format!("{script}\nchmod 644 ca.crt server.crt")).within(dir.path()).ok()?;
        Ok(Authority(dir))
    }

    /// The PEM file of the authority's certificate, for `sslrootcert`.
    pub fn certificate(&self) -> PathBuf {
        self.0.path().join("ca.crt")
    }

    /// The PEM files of the server's certificate and key.
    pub fn server_files(&self) -> (PathBuf, PathBuf) {
        (self.0.path().join("server.crt"), self.0.path().join("server.key"))
    }
}
