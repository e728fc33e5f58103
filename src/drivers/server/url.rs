//! [`ServerUrl`]: the URL of a server, which may contain a password and never shows it.

use std::fmt;
use std::str::FromStr;

/// The URL of a database or cache server. `Display` and `Debug` leave out the credentials and the parameters.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerUrl(String);

impl ServerUrl {
    /// The scheme, in lower case.
    fn scheme(&self) -> &str {
        self.0.split_once("://").map_or("", |(scheme, _)| scheme)
    }

    /// The whole URL, including any password. It must not be logged or put on a command line.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Removes every parameter called `name`, and returns the decoded value of the last one.
    pub(crate) fn take_parameter(&mut self, name: &str) -> Option<String> {
        let (base, query) = self.0.split_once('?')?;
        let (taken, kept): (Vec<&str>, Vec<&str>) =
            query.split('&').partition(|pair| pair.split_once('=').is_some_and(|(key, _)| key == name));
        let value = percent_decode(taken.last()?.split_once('=')?.1);
        self.0 = if kept.is_empty() { base.to_owned() } else { format!("{base}?{}", kept.join("&")) };
        Some(value)
    }
}

impl FromStr for ServerUrl {
    type Err = String;

    /// The errors never repeat the text.
    fn from_str(text: &str) -> Result<ServerUrl, String> {
        let is_scheme = |scheme: &str| scheme.chars().all(|c| c.is_ascii_alphabetic() || c == '+');
        let Some((scheme, rest)) = text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) else {
            return Err("expected a URL such as SCHEME://USER:PASSWORD@HOST:PORT".to_owned());
        };
        // Otherwise it is unclear where the password ends, and a part of it could be taken for the host and shown.
        let is_ambiguous = rest.rsplit_once('@').is_some_and(|(before, _)| before.contains(['@', '?', '#']));
        if is_ambiguous || rest.contains(char::is_control) {
            return Err("special characters in a user name, password or parameter must be percent-encoded, such as \
                        %40 for @"
                .to_owned());
        }
        Ok(ServerUrl(format!("{}://{rest}", scheme.to_ascii_lowercase())))
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest = self.0.split_once("://").map_or("", |(_, rest)| rest);
        let address = rest.rsplit('@').next().and_then(|rest| rest.split(['?', '#']).next()).unwrap_or_default();
        write!(f, "{}://{address}", self.scheme())
    }
}

impl fmt::Debug for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

pub(crate) fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_never_shown() {
        for (text, shown) in [
            ("Postgres://me:secret@db:5432/nexus?sslmode=require", "postgres://db:5432/nexus"),
            ("postgres://me:sec/ret@db", "postgres://db"),
            ("postgres://db/nexus?password=secret", "postgres://db/nexus"),
            ("unix:///run/valkey.sock?pass=secret", "unix:///run/valkey.sock"),
        ] {
            let url: ServerUrl = text.parse().unwrap();
            assert_eq!((url.to_string().as_str(), format!("{url:?}").as_str()), (shown, shown));
        }
        for text in ["me:secret@db", "x://me:a@secret@db", "x://db?password=a@secret", "password=secret x://db"] {
            assert!(!text.parse::<ServerUrl>().unwrap_err().contains("secret"), "{text}");
        }
    }

    #[test]
    fn parameters_are_taken_out_and_decoded() {
        let mut url: ServerUrl = "x://h/d?a=1&b=%2Fc%20d%&a=2".parse().unwrap();
        assert_eq!(url.take_parameter("c"), None);
        assert_eq!(url.take_parameter("a").as_deref(), Some("2"));
        assert_eq!(url.take_parameter("b").as_deref(), Some("/c d%"));
        assert_eq!(url.expose(), "x://h/d");
    }
}
