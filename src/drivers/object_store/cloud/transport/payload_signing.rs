//! Decides how the integrity of S3 request bodies is protected.
//!
//! The client library signs the body's SHA-256, which costs more than everything else that is done with it, on both
//! ends. Where no attacker can intercept the connection, signing only the headers is just as safe.

/// How a request body is protected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PayloadSigning {
    /// Its SHA-256 is signed.
    Signed,
    /// By TLS alone.
    TlsOnly,
    /// By a CRC-64 that the service verifies.
    Checksummed,
}

impl PayloadSigning {
    /// Chooses the protection for a service at `endpoint`, or at Amazon's default address. `setting` is the value of
    /// `AWS_UNSIGNED_PAYLOAD`.
    pub(crate) fn at(endpoint: Option<&str>, setting: Option<&str>) -> PayloadSigning {
        if setting.is_some_and(|setting| setting.eq_ignore_ascii_case("false") || setting == "0") {
            return PayloadSigning::Signed;
        }
        match endpoint {
            // Not every other service accepts the checksum, and TLS has its own.
            Some(endpoint) if endpoint.starts_with("https://") => PayloadSigning::TlsOnly,
            Some(endpoint) if is_loopback(endpoint) => PayloadSigning::Checksummed,
            Some(_) => PayloadSigning::Signed,
            None => PayloadSigning::Checksummed,
        }
    }
}

/// Whether a plain HTTP endpoint is on this machine.
fn is_loopback(endpoint: &str) -> bool {
    let Some(rest) = endpoint.strip_prefix("http://") else { return false };
    let host = rest.split('/').next().unwrap_or_default();
    let name = match host.strip_prefix('[') {
        Some(ipv6) => ipv6.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    };
    name == "localhost" || name.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_are_unsigned_only_on_tamper_proof_connections() {
        let cases = [
            (None, PayloadSigning::Checksummed),
            (Some("https://minio.example:9000"), PayloadSigning::TlsOnly),
            (Some("http://127.0.0.1:9000"), PayloadSigning::Checksummed),
            (Some("http://localhost"), PayloadSigning::Checksummed),
            (Some("http://[::1]:9000/path"), PayloadSigning::Checksummed),
            (Some("http://10.0.0.7:9000"), PayloadSigning::Signed),
            (Some("http://minio.example"), PayloadSigning::Signed),
            (Some("http://localhost.example"), PayloadSigning::Signed),
            (Some("http://127.0.0.1.example:80"), PayloadSigning::Signed),
        ];
        for (endpoint, expected) in cases {
            assert_eq!(PayloadSigning::at(endpoint, None), expected, "{endpoint:?}");
            assert_eq!(PayloadSigning::at(endpoint, Some("True")), expected, "{endpoint:?}");
            assert_eq!(PayloadSigning::at(endpoint, Some("False")), PayloadSigning::Signed, "{endpoint:?}");
        }
    }
}
