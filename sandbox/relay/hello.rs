//! Checks that a TLS client asks for the name that it connected to.
//!
//! Many names share one server, so a client could otherwise reach a denied name through an allowed one.

use rustls::server::Acceptor;

use crate::error::Refusal;

pub(crate) const HTTPS_PORT: u16 = 443;

/// The most that is held back while a ClientHello is incomplete.
const MAX_HELD_BYTES: usize = 96 * 1024;

/// Holds back the first bytes of a client until they are known to be acceptable.
pub(crate) struct HelloCheck {
    name: String,
    port: u16,
    held: Vec<u8>,
    /// How much of `held` the acceptor has read.
    parsed_bytes: usize,
    acceptor: Acceptor,
}

impl HelloCheck {
    pub(crate) fn new(name: &str, port: u16) -> Self {
        Self { name: name.to_owned(), port, held: Vec::new(), parsed_bytes: 0, acceptor: Acceptor::default() }
    }

    /// Takes the client's next bytes. Returns all of them so far once they may be sent, which ends the check.
    pub(crate) fn feed(&mut self, bytes: &[u8]) -> Result<Option<Vec<u8>>, Refusal> {
        self.held.extend_from_slice(bytes);
        // A record starts with its type and the major version 3. Some servers skip an alert before the ClientHello or
        // ignore the version, so every type counts, and on the HTTPS port every version.
        let may_send = match self.held.as_slice() {
            [] | [20..=24] => false,
            [20..=24, major, ..] if *major == 3 || self.port == HTTPS_PORT => self.has_acceptable_hello()?,
            _ => true,
        };
        Ok(may_send.then(|| std::mem::take(&mut self.held)))
    }

    fn has_acceptable_hello(&mut self) -> Result<bool, Refusal> {
        let unreadable = || Refusal::Denied("unreadable TLS ClientHello".to_owned());
        while let Some(mut rest) = self.held.get(self.parsed_bytes..).filter(|rest| !rest.is_empty()) {
            let count = self.acceptor.read_tls(&mut rest).map_err(|_| unreadable())?;
            self.parsed_bytes += count;
            if count == 0 || self.parsed_bytes > MAX_HELD_BYTES {
                return Err(unreadable());
            }
            let Some(accepted) = self.acceptor.accept().map_err(|_| unreadable())? else { continue };
            // rustls has validated the name, so it is printable and bounded.
            return match accepted.client_hello().server_name() {
                Some(asked) if !asked.trim_end_matches('.').eq_ignore_ascii_case(&self.name) => {
                    Err(Refusal::Denied(format!("TLS asked for another name: {asked}")))
                }
                _ => Ok(true),
            };
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    fn hello(name: &'static str) -> Vec<u8> {
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let mut bytes = Vec::new();
        ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap().write_tls(&mut bytes).unwrap();
        bytes
    }

    fn in_small_records(hello: &[u8]) -> Vec<u8> {
        hello[5..].chunks(16).flat_map(|chunk| [&[22, 3, 1, 0, chunk.len() as u8], chunk].concat()).collect()
    }

    fn feed_bytewise(bytes: &[u8]) -> Result<Option<Vec<u8>>, Refusal> {
        let mut check = HelloCheck::new("a.test", 443);
        bytes.iter().map(|byte| check.feed(&[*byte])).find(|result| *result != Ok(None)).unwrap_or(Ok(None))
    }

    #[test]
    fn the_same_name_or_no_name_passes_unchanged() {
        for bytes in [hello("A.test"), hello("192.0.2.1"), in_small_records(&hello("a.test"))] {
            assert_eq!(feed_bytewise(&bytes), Ok(Some(bytes)));
        }
    }

    #[test]
    fn another_name_is_denied_however_it_is_split() {
        for bytes in [hello("b.test"), in_small_records(&hello("b.test"))] {
            let denied = Err(Refusal::Denied("TLS asked for another name: b.test".into()));
            assert_eq!(feed_bytewise(&bytes), denied);
            assert_eq!(HelloCheck::new("a.test", 8443).feed(&bytes), denied);
        }
    }

    #[test]
    fn a_leading_alert_or_an_odd_version_does_not_skip_the_check() {
        assert!(feed_bytewise(&[&[21, 3, 1, 0, 2, 1, 90], &hello("b.test")[..]].concat()).is_err());
        let mut bytes = hello("b.test");
        bytes[1] = 2;
        assert!(feed_bytewise(&bytes).is_err());
    }

    #[test]
    fn other_protocols_pass_at_once() {
        assert_eq!(feed_bytewise(b"SSH-2.0"), Ok(Some(b"S".to_vec())));
        assert_eq!(HelloCheck::new("a.test", 3306).feed(&[22, 0, 0]), Ok(Some(vec![22, 0, 0])));
    }
}
