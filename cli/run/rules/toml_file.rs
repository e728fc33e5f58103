//! [`TomlFile`]: a profile or preset, whose keys belong to several structures.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use nexus::config::input;
use nexus_errors::{CodedError, CodedResult, Context, error};
use serde::de::{DeserializeOwned, IgnoredAny};
use toml::Spanned;

const MAX_BYTES: u64 = 1 << 20;

/// The text of a file. Its errors give the line and column.
pub(crate) struct TomlFile(pub String);

impl TomlFile {
    /// Reads a file. `kind` names it in errors.
    pub(crate) fn read(path: &Path, kind: &str) -> CodedResult<TomlFile> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read the {kind} {}", path.display()))?;
        if bytes.len() as u64 > MAX_BYTES {
            return Err(error!(LimitExceeded, "{}: a {kind} must not be longer than 1 MiB", path.display()));
        }
        TomlFile::decode(&bytes).map_err(|error| error.reword(|error| format!("{}, {error}", path.display())))
    }

    pub(super) fn decode(bytes: &[u8]) -> CodedResult<TomlFile> {
        input::decode(bytes).map(TomlFile).map_err(|line| error!(InvalidInput, "line {line}: this is not UTF-8 text"))
    }

    /// Takes the keys that `T` has.
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> CodedResult<T> {
        toml::from_str(&self.0)
            .map_err(|error| self.error_at(error.span().map_or(0, |span| span.start), error.message()))
    }

    /// Fails at the first key that is not known.
    pub(super) fn check_keys(&self, is_known: impl Fn(&str) -> bool) -> CodedResult<()> {
        let keys = self.parse::<BTreeMap<Spanned<String>, IgnoredAny>>()?.into_keys();
        match keys.filter(|key| !is_known(key.get_ref())).min_by_key(|key| key.span().start) {
            Some(key) => Err(self
                .error_at(key.span().start, &format!("unknown field `{}`", key.get_ref()))
                .hint("`nexus-fuse help run` lists the flags, which are the keys")),
            None => Ok(()),
        }
    }

    fn error_at(&self, offset: usize, problem: &str) -> CodedError {
        let before = self.0.get(..offset).unwrap_or_default();
        let line = before.split('\n').count();
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        error!(InvalidInput, "line {line}, column {column}: {}", problem.replace('\n', ", "))
    }
}
