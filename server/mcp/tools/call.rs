//! What each tool is given and returns.

use std::io::{self, ErrorKind};

use nexus_errors::{CodedResult, Context, ErrorCode, OrCode};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::control::Control;
use crate::scope::Scope;

/// The most content in one result. A result has it twice, and the official client takes messages of up to 10 MiB.
pub(crate) const MAX_RESULT_BYTES: usize = 3 << 20;

/// What a tool returns.
#[derive(Debug)]
pub(crate) enum Answer {
    Text(String),
    /// A content block that is not text.
    Media(Value),
}

/// One call of a tool.
pub(crate) struct Call<'a> {
    pub scope: &'a Scope,
    pub control: &'a dyn Control,
    pub arguments: Value,
}

impl Call<'_> {
    /// Parses an argument. One that is absent is taken as null, which only an `Option` accepts.
    pub(super) fn get<T: DeserializeOwned>(&self, name: &str) -> CodedResult<T> {
        T::deserialize(self.arguments.get(name).unwrap_or(&Value::Null))
            .or_code(ErrorCode::InvalidInput)
            .with_context(|| format!("Invalid argument {name}"))
    }

    pub(super) fn get_or_default<T: DeserializeOwned + Default>(&self, name: &str) -> CodedResult<T> {
        self.get::<Option<T>>(name).map(Option::unwrap_or_default)
    }

    /// The file that the argument `path` leads to.
    pub(super) fn path(&self) -> CodedResult<std::path::PathBuf> {
        self.scope.resolve(&self.get::<String>("path")?)
    }
}

/// Fails unless a file is a regular one.
pub(super) fn require_regular(metadata: &nexus::Metadata) -> io::Result<()> {
    match (metadata.is_file(), metadata.is_dir()) {
        (true, _) => Ok(()),
        (_, true) => Err(ErrorKind::IsADirectory.into()),
        _ => Err(io::Error::other("EINVAL: not a regular file")),
    }
}
