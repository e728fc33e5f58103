//! [`Token`]: the secret that a client presents, and where the client finds it.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::OnceLock;

use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::{decode, printable};
use serde::{Deserialize, Serialize};

/// The environment variable that holds a token.
pub const TOKEN_VARIABLE: &str = "NEXUS_TOKEN";
/// The environment variable that names a file with a token.
pub const TOKEN_FILE_VARIABLE: &str = "NEXUS_TOKEN_FILE";
/// The longest token. An OIDC token with many claims has a few kilobytes.
const MAX_TOKEN_BYTES: usize = 64 << 10;

/// The token of this process. Its file may be a pipe, which can be read only once.
static TOKEN: OnceLock<CodedResult<Option<Token>>> = OnceLock::new();

/// An API token or an OIDC bearer token. Its `Debug` form leaves the secret out.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(String);

impl Token {
    /// The secret.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Takes a token that a client has presented.
    pub fn presented(token: &str) -> CodedResult<Token> {
        Token::parse(token.as_bytes(), "the request")
    }

    /// Makes the token in the file that `--token-file` names that of this process.
    pub fn use_file(path: &Path) -> CodedResult<()> {
        TOKEN.get_or_init(|| Token::read(path, "--token-file").map(Some)).clone().map(drop)
    }

    /// The token of `--token-file`, else that in `NEXUS_TOKEN`, else in the file that `NEXUS_TOKEN_FILE` names. Empty variables count as unset.
    pub fn find() -> CodedResult<Option<Token>> {
        TOKEN.get_or_init(Token::from_environment).clone()
    }

    /// The token that the environment names now. Unlike [`Token::find`], every call reads it again.
    pub fn from_environment() -> CodedResult<Option<Token>> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        match (variable(TOKEN_VARIABLE), variable(TOKEN_FILE_VARIABLE)) {
            (Some(token), _) => Token::parse(token.as_encoded_bytes(), TOKEN_VARIABLE).map(Some),
            (None, Some(file)) => Token::read(Path::new(&file), TOKEN_FILE_VARIABLE).map(Some),
            (None, None) => Ok(None),
        }
    }

    /// Like [`Token::find`], with the error as text.
    #[deprecated(note = "use `Token::find`")]
    pub fn of_process() -> Result<Option<Token>, String> {
        Token::find().map_err(|error| error.to_string())
    }

    /// Reads the file that the flag or variable `named_by` names.
    pub fn read(path: &Path, named_by: &str) -> CodedResult<Token> {
        // The message leaves the path out until it has proved to be one: it may be a token in the wrong variable.
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_TOKEN_BYTES as u64 + 1).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read the file that {named_by} names"))?;
        let bytes = decode(&bytes).ok().filter(|_| bytes.len() <= MAX_TOKEN_BYTES).map_or(bytes, String::into_bytes);
        Token::parse(&bytes, &printable(path).to_string())
    }

    fn parse(bytes: &[u8], place: &str) -> CodedResult<Token> {
        let token = bytes.trim_ascii();
        match bytes.len() <= MAX_TOKEN_BYTES && !token.is_empty() && token.iter().all(u8::is_ascii_graphic) {
            true => Ok(Token(String::from_utf8_lossy(token).into_owned())),
            false => Err(error!(
                InvalidInput,
                "invalid token in {place}: expected one word, as `nexus-fuse token create` prints"
            )),
        }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Token(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_and_is_never_printed() {
        let token = Token::parse(b" secret\r\n", "here").unwrap();
        assert_eq!((token.expose(), format!("{token:?}").as_str()), ("secret", "Token(..)"));
        for bad in [&b"\n"[..], b"secret and more", b"secret\xff", &b"secret".repeat(MAX_TOKEN_BYTES)] {
            let error = Token::parse(bad, "here").unwrap_err().to_string();
            assert!(error.starts_with("invalid token in here") && !error.contains("secret"), "{error}");
        }
        assert!(!Token::read(Path::new("secret"), TOKEN_FILE_VARIABLE).unwrap_err().to_string().contains("secret"));
    }

    #[test]
    fn a_token_file_may_come_from_any_editor() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}secret\r\n";
        for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Token::read(file.path(), "here").unwrap().expose(), "secret");
        }
    }
}
