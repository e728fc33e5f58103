//! [`RawPath`]: a path in a request or reply.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A path of any bytes. In JSON it is a string if it is UTF-8, and an array of bytes otherwise.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Encoded", into = "Encoded")]
pub struct RawPath(pub PathBuf);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Encoded {
    Text(String),
    Bytes(Vec<u8>),
}

impl From<RawPath> for Encoded {
    fn from(path: RawPath) -> Encoded {
        path.0.into_os_string().into_string().map_or_else(|raw| Encoded::Bytes(raw.as_bytes().into()), Encoded::Text)
    }
}

impl From<Encoded> for RawPath {
    fn from(encoded: Encoded) -> RawPath {
        RawPath(match encoded {
            Encoded::Text(text) => text.into(),
            Encoded::Bytes(bytes) => OsString::from_vec(bytes).into(),
        })
    }
}
