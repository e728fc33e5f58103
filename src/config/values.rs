//! Reads values of the configuration file with the parsers that flags use, whatever their TOML type.

use std::fmt;
use std::str::FromStr;

use nexus_drivers::object_store::{Compression, StoreUrl};
use nexus_kernel::model::FsyncLevel;
use serde::de::{Deserializer, Error, SeqAccess, Visitor};

use super::codec::parse_compression;
use super::input;

type Value<T, E> = Result<Option<T>, E>;

/// Takes a string, a number or a boolean as the text that a flag would have.
struct Scalar;

impl Visitor<'_> for Scalar {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a number")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_bool<E: Error>(self, on: bool) -> Result<String, E> {
        Ok(on.to_string())
    }
}

/// Takes a string or an array of strings as one comma-separated list.
struct List;

impl<'de> Visitor<'de> for List {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or an array of strings")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<String, A::Error> {
        let mut items: Vec<String> = Vec::new();
        while let Some(item) = array.next_element()? {
            items.push(item);
        }
        Ok(items.join(","))
    }
}

fn with<'de, D: Deserializer<'de>, T>(value: D, parse: fn(&str) -> Result<T, String>) -> Value<T, D::Error> {
    parse(&value.deserialize_any(Scalar)?).map(Some).map_err(D::Error::custom)
}

pub(super) fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(value: D) -> Value<T, D::Error> {
    with(value, str::parse)
}

pub(super) fn level<'de, D: Deserializer<'de>>(value: D) -> Value<log::LevelFilter, D::Error> {
    with(value, parse_level)
}

pub(super) fn compression<'de, D: Deserializer<'de>>(value: D) -> Value<Compression, D::Error> {
    with(value, parse_compression)
}

pub(super) fn fsync_level<'de, D: Deserializer<'de>>(value: D) -> Value<FsyncLevel, D::Error> {
    with(value, parse_fsync)
}

pub(super) fn store_url<'de, D: Deserializer<'de>>(value: D) -> Value<StoreUrl, D::Error> {
    with(value, input::store_url)
}

pub(super) fn list<'de, D: Deserializer<'de>>(value: D) -> Value<String, D::Error> {
    value.deserialize_any(List).map(Some)
}

pub(super) fn parsed_list<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(value: D) -> Value<T, D::Error> {
    value.deserialize_any(List)?.parse().map(Some).map_err(D::Error::custom)
}

/// Parses a log level: `off`, `error`, `warn`, `info`, `debug` or `trace`.
pub fn parse_level(text: &str) -> Result<log::LevelFilter, String> {
    let level = match input::keyword(text).as_str() {
        _ if input::is_none(text) => Ok(log::LevelFilter::Off),
        "warning" => Ok(log::LevelFilter::Warn),
        name => name.parse(),
    };
    level.map_err(|_| format!("unknown log level {text:?}: use off, error, warn, info, debug or trace"))
}

/// Parses an fsync level: `local`, `remote` or `store`.
pub fn parse_fsync(text: &str) -> Result<FsyncLevel, String> {
    match input::keyword(text).as_str() {
        "store" => Ok(FsyncLevel::Store),
        "local" => Ok(FsyncLevel::Local),
        "remote" => Ok(FsyncLevel::Remote),
        _ => Err(format!("unknown fsync level {text:?}: use local, remote, or store for the store's own setting")),
    }
}

/// Formats an fsync level in the form that [`parse_fsync`] accepts.
pub fn fsync_name(level: FsyncLevel) -> &'static str {
    match level {
        FsyncLevel::Store => "store",
        FsyncLevel::Local => "local",
        FsyncLevel::Remote => "remote",
    }
}
