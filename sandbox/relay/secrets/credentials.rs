//! Finds the stand-ins in a request's authentication headers, and refuses all other credentials.
//!
//! With a credential of its own, a command could send data to somebody else's account at the same host.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderName;
use hyper::http::request::Parts;
use percent_encoding::percent_decode_str;

use super::denial::Denial;
use super::settings::Secret;

/// How the names of headers and parameters with a credential end, without punctuation.
const CREDENTIAL_NAMES: [&str; 15] = [
    "authorization",
    "apikey",
    "authkey",
    "subscriptionkey",
    "accesstoken",
    "apitoken",
    "authtoken",
    "bearertoken",
    "deploytoken",
    "jobtoken",
    "privatetoken",
    "clientsecret",
    "fastlykey",
    "jfrogartapi",
    "honeycombteam",
];
/// Headers that end like this take a stand-in too. Other values pass there, as that of `X-CSRF-Token` must.
const POSSIBLE_NAMES: [&str; 4] = ["token", "secret", "accesskey", "applicationkey"];
/// The passwords that services ask for when the user's name is the key.
const FILLERS: [&str; 4] = ["", "x", "X", "x-oauth-basic"];
/// No name and no password. NuGet tries this first, and looks for its real login only after status 401.
const EMPTY_LOGIN: &str = "Basic Og==";
/// Many services take a key in place of the user's name. Most keys are longer than this, and GitHub's names are not.
const MAX_USER_BYTES: usize = 39;

/// A header in which a secret's value is to replace its stand-in.
pub(super) struct Swap<'a> {
    pub header: HeaderName,
    pub secret: &'a Secret,
    /// The header's value, or with `is_basic` the login in it.
    text: String,
    is_basic: bool,
}

impl Swap<'_> {
    pub(super) fn header_value(&self, value: &str) -> String {
        let text = self.text.replace(&self.secret.stand_in, value);
        if self.is_basic { format!("Basic {}", STANDARD.encode(text)) } else { text }
    }
}

/// The secrets of one host.
pub(super) struct HostSecrets<'a> {
    pub host: &'a str,
    pub secrets: Vec<&'a Secret>,
    pub is_forge: bool,
}

impl<'a> HostSecrets<'a> {
    pub(super) fn swaps(&self, request: &Parts) -> Result<Vec<Swap<'a>>, Denial> {
        self.check_url(request)?;
        let mut swaps = Vec::new();
        for (header, value) in &request.headers {
            let text = String::from_utf8_lossy(value.as_bytes());
            let is_credential = ends_with_any(header.as_str(), &CREDENTIAL_NAMES);
            // Object stores keep the headers with "meta", for anybody to read later.
            let takes_stand_in = (is_credential || ends_with_any(header.as_str(), &POSSIBLE_NAMES))
                && !header.as_str().contains("-meta-");
            if takes_stand_in && let Some(swap) = self.swap(header, &text) {
                swaps.push(swap);
            } else if is_credential && !text.is_empty() && text != EMPTY_LOGIN {
                return Err(Denial::OtherCredential(format!("the header {header}")));
            } else if self.has_stand_in(&text) {
                return Err(Denial::MisplacedStandIn(format!("the header {header}")));
            }
        }
        Ok(swaps)
    }

    fn check_url(&self, request: &Parts) -> Result<(), Denial> {
        if self.has_stand_in(&request.uri.to_string()) {
            return Err(Denial::MisplacedStandIn("the URL".to_owned()));
        }
        for name in parameter_names(request) {
            if ends_with_any(&name, &CREDENTIAL_NAMES)
                || name == "token" && self.is_forge
                || name.trim_start_matches('$') == "key" && self.host.ends_with(".googleapis.com")
            {
                return Err(Denial::OtherCredential("the query".to_owned()));
            }
        }
        Ok(())
    }

    fn has_stand_in(&self, text: &str) -> bool {
        self.secrets.iter().any(|secret| text.contains(&secret.stand_in))
    }

    fn secret_of(&self, stand_in: &str) -> Option<&'a Secret> {
        self.secrets.iter().copied().find(|secret| secret.stand_in == stand_in)
    }

    fn swap(&self, header: &HeaderName, text: &str) -> Option<Swap<'a>> {
        let (scheme, credential) = text.split_once(' ').unwrap_or(("", text));
        if scheme.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-')
            && let Some(secret) = self.secret_of(credential.trim())
        {
            return Some(Swap { header: header.clone(), secret, text: text.to_owned(), is_basic: false });
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let login = String::from_utf8(STANDARD.decode(credential.trim()).ok()?).ok()?;
        let (user, password) = login.split_once(':')?;
        let secret = if FILLERS.contains(&password) || user == password {
            self.secret_of(user)?
        } else if self.has_stand_in(user) || user.len() > MAX_USER_BYTES && !user.contains('@') {
            return None;
        } else {
            self.secret_of(password)?
        };
        Some(Swap { header: header.clone(), secret, text: login, is_basic: true })
    }
}

fn ends_with_any(name: &str, endings: &[&str]) -> bool {
    let letters = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "");
    endings.iter().any(|ending| letters.ends_with(ending))
}

/// A part of a URL as a lenient server reads it: without escapes, and in lower case.
pub(super) fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().to_ascii_lowercase()
}

pub(super) fn parameter_names(request: &Parts) -> impl Iterator<Item = String> {
    let parameters = request.uri.query().unwrap_or_default().split(['&', ';']);
    parameters.map(|parameter| decoded(parameter.split('=').next().unwrap_or_default()))
}
