//! [`Distro`]: a named composition of drivers and services, which is the lowest layer of settings.

use std::fmt;
use std::str::FromStr;

use super::input;

/// The built-in services. Each comes after those that it needs.
const SERVICES: [&str; 12] = [
    "usage-log",
    "event-bus",
    "event-log",
    "auth",
    "rebac",
    "agents",
    "namespaces",
    "hooks",
    "search",
    "skills",
    "context",
    "scheduler",
];

/// A named composition of drivers and services.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Distro {
    /// No services.
    Embedded,
    /// All services, on SQLite.
    Server,
    /// All services, on PostgreSQL and Valkey, with the content in a bucket.
    Cloud,
}

impl FromStr for Distro {
    type Err = String;

    fn from_str(text: &str) -> Result<Distro, String> {
        match input::keyword(text).as_str() {
            "embedded" => Ok(Distro::Embedded),
            "server" => Ok(Distro::Server),
            "cloud" => Ok(Distro::Cloud),
            _ => Err(format!("unknown distro {text:?}: use embedded, server or cloud")),
        }
    }
}

impl fmt::Display for Distro {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Distro::Embedded => "embedded",
            Distro::Server => "server",
            Distro::Cloud => "cloud",
        })
    }
}

/// A choice of built-in services: `all`, `none`, or names that commas or spaces separate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceList(Vec<&'static str>);

impl ServiceList {
    pub(super) fn all() -> ServiceList {
        ServiceList(SERVICES.to_vec())
    }

    /// The chosen services, without those that they merely need.
    pub fn names(&self) -> &[&'static str] {
        &self.0
    }
}

impl FromStr for ServiceList {
    type Err = String;

    fn from_str(text: &str) -> Result<ServiceList, String> {
        let words = input::clean(text).split(|c| c == ',' || input::is_blank(c)).filter(|word| !word.is_empty());
        let words: Vec<&str> = words.collect();
        let names = |word: &str, service: &str| input::keyword(word) == input::keyword(service);
        match words.as_slice() {
            [word] if input::is_none(word) => return Ok(ServiceList::default()),
            [word] if names(word, "all") => return Ok(ServiceList::all()),
            _ => {}
        }
        if let Some(word) = words.iter().find(|word| !SERVICES.iter().any(|service| names(word, service))) {
            return Err(format!("unknown service {word:?}: use all, none, or a list of {}", SERVICES.join(", ")));
        }
        Ok(ServiceList(SERVICES.into_iter().filter(|service| words.iter().any(|word| names(word, service))).collect()))
    }
}

impl fmt::Display for ServiceList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.len() {
            0 => f.write_str("none"),
            count if count == SERVICES.len() => f.write_str("all"),
            _ => f.write_str(&self.0.join(",")),
        }
    }
}
