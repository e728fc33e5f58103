//! [`Codec`]: the compression and encryption settings of a store. Keys come from a file, an environment variable or a
//! command, and Nexus never saves them.

use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use nexus_drivers::object_store::{Compression, KeyRing, TransformStore};
use nexus_kernel::ObjectStore;

use super::input;

/// The maximum size of a key file.
const MAX_KEY_BYTES: usize = 64 << 10;
/// The default zstd level.
const DEFAULT_ZSTD_LEVEL: u8 = 3;
/// The default and the maximum timeout of a key command.
const DEFAULT_COMMAND_SECONDS: u32 = 30;
const MAX_COMMAND_SECONDS: u32 = 3600;

/// How content is compressed and encrypted in a store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Codec {
    /// The compression of new content.
    pub compression: Compression,
    /// The encryption key; `None` for an unencrypted store.
    pub key: Option<KeyUse>,
}

/// A reference to a store's keys: their source and their fingerprint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyUse {
    /// Where the keys are loaded from.
    pub source: KeySource,
    /// The fingerprint, in hex, of the key that encrypts object names. Empty until the store is first used.
    pub mark: String,
}

/// Where encryption keys are loaded from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeySource {
    /// A file.
    File(PathBuf),
    /// An environment variable of the daemon.
    Environment(String),
    /// The output of a command.
    Command(KeyCommand),
}

/// A command that prints keys, run by `sh -c`. On timeout, it and its child processes are killed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyCommand {
    /// The command line.
    pub line: String,
    /// The timeout.
    pub seconds: u32,
}

impl FromStr for KeySource {
    type Err = String;

    fn from_str(text: &str) -> Result<KeySource, String> {
        KeySource::parse_from(text, None)
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::File(path) => write!(f, "file:{}", path.display()),
            KeySource::Environment(name) => write!(f, "env:{name}"),
            KeySource::Command(KeyCommand { line, seconds: DEFAULT_COMMAND_SECONDS }) => write!(f, "command:{line}"),
            KeySource::Command(KeyCommand { line, seconds }) => write!(f, "command+{seconds}s:{line}"),
        }
    }
}

impl KeySource {
    /// Parses a source whose relative path starts at `base`, or else at the current directory.
    pub(crate) fn parse_from(text: &str, base: Option<&Path>) -> Result<KeySource, String> {
        let bad = || {
            // A key that was given in place of its source must not end up in a log.
            let what = if KeyRing::parse(text).is_ok() { "the key itself".to_owned() } else { format!("{text:?}") };
            format!(
                "invalid key source ({what}): use file:/PATH, env:NAME, command:COMMAND, or command+60s:COMMAND for \
                 one that may take longer than {DEFAULT_COMMAND_SECONDS} seconds"
            )
        };
        let file = |path: &str| input::path_from(Path::new(path), base).map(KeySource::File);
        let cleaned = input::clean(text);
        if cleaned.contains(['\n', '\r']) {
            return Err(bad());
        }
        // One base64 key in 64 starts with a slash.
        if (cleaned.starts_with(['/', '~']) || cleaned.starts_with("./")) && KeyRing::parse(cleaned).is_err() {
            return file(cleaned);
        }
        let (kind, rest) = cleaned.split_once(':').filter(|(_, rest)| !rest.is_empty()).ok_or_else(bad)?;
        match kind.to_ascii_lowercase().as_str() {
            "file" => match text.strip_prefix("file:") {
                // The name of a file may end in a space.
                Some(path) if path.ends_with(' ') && Path::new(path).exists() => file(path),
                _ => {
                    let path = input::clean(rest);
                    file(path.strip_prefix("//").filter(|path| path.starts_with(['/', '~'])).unwrap_or(path))
                }
            },
            "env" => match input::clean(rest) {
                name if name.is_empty() || name.contains('=') => Err(bad()),
                name => Ok(KeySource::Environment(name.to_owned())),
            },
            kind => {
                let seconds = match kind.strip_prefix("command").ok_or_else(bad)? {
                    "" => DEFAULT_COMMAND_SECONDS.into(),
                    limit => {
                        let limit = limit.strip_prefix('+').ok_or_else(bad)?;
                        input::whole_seconds(limit, input::duration_with_unit(limit)?)?
                    }
                };
                let seconds = u32::try_from(seconds).ok().filter(|seconds| (1..=MAX_COMMAND_SECONDS).contains(seconds));
                Ok(KeySource::Command(KeyCommand { line: rest.to_owned(), seconds: seconds.ok_or_else(bad)? }))
            }
        }
    }

    /// Loads the keys.
    fn load(&self) -> Result<KeyRing, String> {
        let text = match self {
            KeySource::File(path) => read_bounded(path).map_err(|error| error.to_string()),
            KeySource::Environment(name) => std::env::var_os(name)
                .map(|value| value.into_encoded_bytes())
                .ok_or_else(|| "it is not set for the daemon".to_owned()),
            KeySource::Command(command) => run(command),
        };
        let text = text.map_err(|problem| format!("the key from {self} can't be read: {problem}"))?;
        let text = input::decode(&text).ok().filter(|_| text.len() <= MAX_KEY_BYTES);
        let text =
            text.ok_or_else(|| format!("the key from {self} is not text: write it as 64 hex digits or in base64"))?;
        KeyRing::parse(&text).map_err(|problem| format!("the key from {self}: {problem}"))
    }
}

/// Reads one byte more than keys may have, so that a source such as /dev/urandom is refused.
fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_KEY_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn run(command: &KeyCommand) -> Result<Vec<u8>, String> {
    let limit = Duration::from_secs(command.seconds.into());
    nexus_drivers::command::output(&command.line, limit, MAX_KEY_BYTES as u64 + 1)?.ok_or_else(|| {
        format!(
            "it took longer than {} seconds and was killed: check that it does not prompt for input, or give it more time \
             with command+{}s:COMMAND",
            command.seconds,
            command.seconds.saturating_mul(4).min(MAX_COMMAND_SECONDS)
        )
    })
}

impl Codec {
    /// Whether content is neither compressed nor encrypted.
    pub(crate) fn is_plain(&self) -> bool {
        *self == Codec::default()
    }

    /// Loads the keys and records their fingerprint. Called when a store is first used.
    pub(super) fn with_key_fingerprint(mut self) -> Result<Codec, String> {
        if let Some(key) = &mut self.key {
            key.mark = fingerprint(&key.source.load()?);
        }
        Ok(self)
    }

    /// Loads the keys, and checks them against the recorded fingerprint.
    pub fn keys(&self) -> Result<Option<KeyRing>, String> {
        let Some(key) = &self.key else { return Ok(None) };
        let ring = key.source.load()?;
        if fingerprint(&ring) != key.mark {
            return Err(format!(
                "the last key from {} is not the one that this store was first used with (fingerprint {})",
                key.source, key.mark
            ));
        }
        Ok(Some(ring))
    }

    /// Wraps `store` in a layer that compresses content and encrypts it with `keys`. `scratch` is a directory for
    /// temporary files.
    pub(crate) fn wrap(
        &self,
        store: Arc<dyn ObjectStore>,
        keys: Option<KeyRing>,
        scratch: &Path,
    ) -> Result<Arc<dyn ObjectStore>, String> {
        let coded = TransformStore::new(store, self.compression, keys, scratch).map_err(|error| error.to_string())?;
        Ok(Arc::new(coded))
    }
}

fn fingerprint(ring: &KeyRing) -> String {
    hex::encode(ring.names_id().unwrap_or_default())
}

/// Parses a compression: `none`, `lz4`, `zstd` or `zstd:LEVEL`.
pub fn parse_compression(text: &str) -> Result<Compression, String> {
    let bad = || format!("invalid compression {text:?}: use none, lz4, zstd or zstd:LEVEL, with a level of 1 to 19");
    let name = input::keyword(text);
    match (name.as_str(), name.strip_prefix("zstd")) {
        _ if input::is_none(text) || name == "none:" => Ok(Compression::None),
        ("lz4" | "lz4:", _) => Ok(Compression::Lz4),
        (_, Some("" | ":")) => Ok(Compression::Zstd(DEFAULT_ZSTD_LEVEL)),
        // zstd:-3 is one of zstd's fast levels, not level 3.
        (_, Some(level)) if !text.contains(":-") => {
            let level = level.trim_start_matches([':', '_', '=']).parse().ok().filter(|level| (1..=19).contains(level));
            level.map(Compression::Zstd).ok_or_else(bad)
        }
        _ => Err(bad()),
    }
}

/// Formats a compression in the form that [`parse_compression`] accepts.
pub fn compression_name(compression: Compression) -> String {
    match compression {
        Compression::None => "none".to_owned(),
        Compression::Lz4 => "lz4".to_owned(),
        Compression::Zstd(level) => format!("zstd:{level}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_others_are_refused() {
        for text in ["none", "lz4", "zstd:1", "zstd:19"] {
            assert_eq!(compression_name(parse_compression(text).unwrap()), text);
        }
        for text in ["", "zip", "lz4:1", "zstd:0", "zstd:20", "zstd:x"] {
            assert!(parse_compression(text).is_err(), "{text}");
        }
        for text in ["file:/a b", "env:NAME", "command:pass show nexus", "command+90s:pass show nexus", "command:a:b"] {
            assert_eq!(text.parse::<KeySource>().unwrap().to_string(), text);
        }
        let bad_limits = ["command+:x", "command+0s:x", "command+5:x", "command+3601s:x", "command5s:x"];
        for text in ["", "file:", "env:", "env:a=b", "command:", "key:abc", "file:/a\nb"].into_iter().chain(bad_limits)
        {
            assert!(text.parse::<KeySource>().is_err(), "{text}");
        }
    }

    #[test]
    fn sources_and_compressions_are_read_as_typed() {
        for (text, expected) in [
            (" FILE:///etc/key\n", "file:/etc/key"),
            ("'/etc/key'", "file:/etc/key"),
            ("file:key", "file:/etc/nexus/key"),
            ("Env: NAME", "env:NAME"),
            ("command+2min:echo 'A'", "command+120s:echo 'A'"),
        ] {
            assert_eq!(KeySource::parse_from(text, Some(Path::new("/etc/nexus"))).unwrap().to_string(), expected);
        }
        let home = std::env::home_dir().unwrap();
        assert_eq!("file:~/key".parse(), Ok(KeySource::File(home.join("key"))));
        assert!(!"0f".repeat(32).parse::<KeySource>().unwrap_err().contains("0f0f"));
        for (text, expected) in [("LZ4 ", "lz4"), ("off", "none"), ("zstd-9", "zstd:9"), ("Zstd: 9", "zstd:9")] {
            assert_eq!(compression_name(parse_compression(text).unwrap()), expected);
        }
        assert!(parse_compression("zstd:-3").is_err());
    }

    #[test]
    fn a_key_is_the_same_in_every_notation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let load = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            KeySource::File(path.clone()).load().map(|ring| fingerprint(&ring))
        };
        let (hex, base64) = ("fb".repeat(32), format!("{}+/s=", "+/v7".repeat(10)));
        let expected = load(format!("k:{hex}").as_bytes()).unwrap();
        for text in [
            format!("{hex}\n"),
            format!("\u{feff}# comment\r\nk: 0x{}\r\n", hex.to_uppercase()),
            format!("# comment\r\"k:{hex}\"\r"),
            format!("k:{hex}  # since May"),
            ["fb"; 32].join(":"),
            format!("k:{}", ["fb"; 32].join(" ")),
            format!("{base64}\n"),
            format!("k:{}", base64.replace('+', "-").replace('/', "_").replace('=', "")),
        ] {
            assert_eq!(load(text.as_bytes()).as_ref(), Ok(&expected), "{text:?}");
        }
        let utf16: Vec<u8> = format!("\u{feff}{hex}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(load(&utf16), Ok(expected));
        for text in ["fb".repeat(16), "0".repeat(43), format!("k:{hex}00"), format!("a:{hex} b:{hex}")] {
            let problem = load(text.as_bytes()).unwrap_err();
            assert!(problem.contains("line 1") && !problem.contains("fbfb"), "{problem}");
        }
        assert!(KeySource::File("/dev/urandom".into()).load().err().unwrap().contains("not text"));
    }

    fn command(line: &str, seconds: u32) -> KeySource {
        KeySource::Command(KeyCommand { line: line.to_owned(), seconds })
    }

    /// The command's child, which keeps the pipe open, is killed too.
    #[test]
    fn a_key_command_is_killed_on_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let pid = dir.path().join("pid");
        let start = std::time::Instant::now();
        let slow = command(&format!("sleep 1000 & echo $! > '{}'; wait; echo x", pid.display()), 1);
        let problem = slow.load().unwrap_err();
        assert!(problem.contains("longer than 1 seconds") && problem.contains("command+4s:"), "{problem}");
        assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
        let pid: i32 = std::fs::read_to_string(&pid).unwrap().trim().parse().unwrap();
        let state = || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            stat.rsplit(") ").next().map(|rest| rest.starts_with(|c| "RSD".contains(c))).unwrap_or(false)
        };
        while state() {
            assert!(start.elapsed() < Duration::from_secs(60), "process {pid} is still running");
            std::thread::yield_now();
        }
    }

    #[test]
    fn keys_load_from_all_sources_and_wrong_keys_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let line = format!("k:{}", "0f".repeat(32));
        std::fs::write(&path, &line).unwrap();
        let from_file = KeySource::File(path.clone());
        let from_command = command(&format!("cat '{}'", path.display()), 30);
        let of = |source: &KeySource| fingerprint(&source.load().unwrap());
        assert_eq!(of(&from_file), of(&from_command));
        assert_eq!(of(&from_file).len(), 16);
        for (source, message) in [
            (KeySource::File("/nowhere/key".into()), "can't be read"),
            (KeySource::Environment("NEXUS_NO_SUCH_KEY".to_owned()), "not set"),
            (command("exit 3", 30), "exit status: 3"),
            (command("echo x", 30), "64 hex digits"),
            (command("yes", 30), "failed with"),
        ] {
            let problem = source.load().unwrap_err();
            assert!(problem.contains(message), "{problem}");
        }
        let store: Arc<dyn ObjectStore> = Arc::new(nexus_drivers::object_store::MemoryStore::new());
        let key = KeyUse { source: from_file, mark: String::new() };
        let codec = Codec { compression: Compression::Lz4, key: Some(key) }.with_key_fingerprint().unwrap();
        assert!(codec.wrap(store, codec.keys().unwrap(), dir.path()).is_ok());
        std::fs::write(&path, format!("k:{}", "1f".repeat(32))).unwrap();
        let problem = codec.keys().err().unwrap();
        assert!(problem.contains("is not the one"), "{problem}");
    }
}
