//! [`Token`]: the secret that a client presents, and where the client finds it.

use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::{decode, printable};
use nexus_remote::lines::CallError;
use nexus_remote::{ConnectErrorKind, Endpoint};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The environment variable that holds a token.
pub const TOKEN_VARIABLE: &str = "NEXUS_TOKEN";
/// The environment variable that names a file with a token.
pub const TOKEN_FILE_VARIABLE: &str = "NEXUS_TOKEN_FILE";
/// The longest token. An OIDC token with many claims has a few kilobytes.
const MAX_TOKEN_BYTES: usize = 64 << 10;

/// The source of this process's token.
static SOURCE: OnceLock<CodedResult<Option<Source>>> = OnceLock::new();

struct Source {
    /// The token at the start. Endpoints are made with it, and stand for whichever has replaced it since.
    first: Token,
    /// The file that may get a renewed one. A pipe can be read only once, and so does not count.
    file: Option<PathBuf>,
    /// The last one that a server has accepted.
    accepted: Mutex<Token>,
    /// The last new one that a server has refused, which gets no further warning.
    refused: Mutex<Option<Token>>,
}

impl Source {
    fn new(first: Token, file: Option<&Path>) -> Source {
        // A daemon leaves its working directory.
        let file = file.filter(|file| file.is_file()).and_then(|file| std::path::absolute(file).ok());
        Source { accepted: Mutex::new(first.clone()), refused: Mutex::default(), first, file }
    }

    fn get() -> CodedResult<Option<&'static Source>> {
        let from_environment = || {
            let file = variable(TOKEN_FILE_VARIABLE).filter(|_| variable(TOKEN_VARIABLE).is_none()).map(PathBuf::from);
            Ok(Token::from_environment()?.map(|token| Source::new(token, file.as_deref())))
        };
        SOURCE.get_or_init(from_environment).as_ref().map(Option::as_ref).map_err(Clone::clone)
    }

    /// The token that the file has now. A file that is being written may have none.
    fn in_file(&self) -> Option<Token> {
        Token::read(self.file.as_ref().filter(|file| file.is_file())?, "--token-file").ok()
    }
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Makes a request to `endpoint`. If that has this process's token, it presents the one that the token's file has now.
///
/// If the server refuses a new token, the one that has last worked is tried, so a mistake in the file does not end a
/// program whose old token is still valid. The server has then not executed the request.
pub fn with_newest_token<T>(
    endpoint: &Endpoint,
    mut request: impl FnMut(&Endpoint) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let (Endpoint::Servers { addresses, token, ca_file }, Ok(Some(source))) = (endpoint, Source::get()) else {
        return request(endpoint);
    };
    if *token != source.first.0 {
        return request(endpoint);
    }
    let with = |token: &Token| Endpoint::Servers {
        addresses: addresses.clone(),
        token: token.0.clone(),
        ca_file: ca_file.clone(),
    };
    let accepted = source.accepted.lock().clone();
    let Some(renewed) = source.in_file().filter(|token| token.0 != accepted.0) else {
        return request(&with(&accepted));
    };
    let is_refusal =
        |kind| matches!(kind, ConnectErrorKind::Certificate | ConnectErrorKind::Invalid | ConnectErrorKind::Refused);
    let refusal = match request(&with(&renewed)) {
        Err(CallError::Connect(error)) if is_refusal(error.kind) => error,
        Err(CallError::Connect(error)) => return Err(CallError::Connect(error)),
        answered => {
            *source.accepted.lock() = renewed;
            return answered;
        }
    };
    if source.refused.lock().replace(renewed.clone()).is_none_or(|last| last.0 != renewed.0) {
        nexus_remote::report_warning(&format!("cannot use the new token: {refusal}"));
    }
    match request(&with(&accepted)) {
        // The user can do something about the token in the file.
        Err(CallError::Connect(error)) if is_refusal(error.kind) => Err(CallError::Connect(refusal)),
        answered => answered,
    }
}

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
        SOURCE.get_or_init(|| Ok(Some(Source::new(Token::read(path, "--token-file")?, Some(path)))));
        Source::get().map(drop)
    }

    /// The token of `--token-file`, else that in `NEXUS_TOKEN`, else in the file that `NEXUS_TOKEN_FILE` names. Empty variables count as unset.
    pub fn find() -> CodedResult<Option<Token>> {
        Ok(Source::get()?.map(|source| source.first.clone()))
    }

    /// The file of this process's token, which a session must watch for a renewed one.
    pub fn file() -> Option<PathBuf> {
        Source::get().ok()??.file.clone()
    }

    /// Like [`Token::find`], but the token that its file has now.
    pub(crate) fn newest() -> CodedResult<Option<Token>> {
        Ok(Source::get()?.map(|source| source.in_file().unwrap_or_else(|| source.first.clone())))
    }

    /// The token that the environment names now. Unlike [`Token::find`], every call reads it again.
    pub fn from_environment() -> CodedResult<Option<Token>> {
        match (variable(TOKEN_VARIABLE), variable(TOKEN_FILE_VARIABLE)) {
            (Some(token), _) => Token::parse(token.as_encoded_bytes(), TOKEN_VARIABLE).map(Some),
            (None, Some(file)) => Token::read(Path::new(&file), TOKEN_FILE_VARIABLE).map(Some),
            (None, None) => Ok(None),
        }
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
