//! [`Variable`]: a value of `--env`.

use std::str::FromStr;

use nexus_errors::{CodedError, CodedResult, error};
use serde::Deserialize;

/// An environment variable of the command.
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(try_from = "String")]
pub struct Variable {
    pub name: String,
    /// `None` passes the caller's value on, if there is one.
    pub value: Option<String>,
}

impl Variable {
    /// Parses the value of `--env-from`, which names a variable of this process that holds `NAME=VALUE`.
    pub fn held_in(holder: &str) -> CodedResult<Variable> {
        match std::env::var(holder) {
            Ok(text) if text.contains('=') => text.parse(),
            _ => Err(error!(InvalidInput, "expected the name of a variable that holds NAME=VALUE, in UTF-8")),
        }
    }
}

impl FromStr for Variable {
    type Err = CodedError;

    fn from_str(text: &str) -> CodedResult<Variable> {
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value.to_owned())));
        if name.is_empty() || name.contains(char::is_whitespace) || text.contains('\0') {
            return Err(error!(
                InvalidInput,
                "invalid variable: expected NAME or NAME=VALUE, with no spaces in the name"
            ));
        }
        Ok(Variable { name: name.to_owned(), value })
    }
}

impl TryFrom<String> for Variable {
    type Error = CodedError;

    fn try_from(text: String) -> CodedResult<Variable> {
        text.parse()
    }
}
