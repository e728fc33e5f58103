//! Reads the value of a secret, and follows its rotation.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nexus_kernel::util::text::printable;
use nexus_sandbox::relay::secrets::SecretValue;
use nexus_services::api::SecretRules;
use nexus_services::secrets::dotenv::{self, DotenvError};
use parking_lot::Mutex;
use rustix::fs::MemfdFlags;

const MIN_VALUE_BYTES: usize = SecretRules::MIN_VALUE_BYTES;
const MAX_VALUE_BYTES: usize = 16 << 10;
/// How long a command's output is used.
const OUTPUT_LIFETIME: Duration = Duration::from_secs(60);
/// The sandbox can cause rejections, and must not have the command run more often than this.
const MIN_COMMAND_INTERVAL: Duration = Duration::from_secs(1);
/// A password manager may have to ask its user.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_POLL: Duration = Duration::from_millis(5);

pub enum SecretSource {
    Fixed(String),
    /// It has the value alone, or is a dotenv file.
    File(PathBuf),
    Dotenv(PathBuf),
    /// `files` are those that the line names.
    Command {
        line: String,
        files: Vec<PathBuf>,
        environment: HostEnvironment,
    },
}

impl SecretSource {
    /// What the sandbox must neither read nor change.
    pub fn files(&self) -> &[PathBuf] {
        match self {
            SecretSource::Fixed(_) => &[],
            SecretSource::File(path) | SecretSource::Dotenv(path) => std::slice::from_ref(path),
            SecretSource::Command { files, .. } => files,
        }
    }
}

/// The variables for a program outside the sandbox, without the paths at which a run could plant code for it.
#[derive(Clone)]
pub struct HostEnvironment(BTreeMap<OsString, OsString>);

impl HostEnvironment {
    pub fn without(is_writable: impl Fn(&Path) -> bool) -> HostEnvironment {
        let mut variables = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            let mut parts: Vec<_> = std::env::split_paths(&value).collect();
            parts.retain(|part| !part.is_absolute() || !is_writable(part));
            // As in `NODE_OPTIONS=--require /project/hook.js` or `PERL5OPT=-I/project/lib`.
            let has_path =
                |word: &str| word.split_once('/').is_some_and(|(_, rest)| is_writable(&Path::new("/").join(rest)));
            parts.retain(|part| !shell_words(&part.to_string_lossy()).any(has_path));
            if !parts.is_empty()
                && let Ok(value) = std::env::join_paths(parts)
            {
                variables.insert(name, value);
            }
        }
        HostEnvironment(variables)
    }

    /// The file that a shell would start for this word.
    pub fn find_program(&self, word: &str) -> Option<PathBuf> {
        let dirs = std::env::split_paths(self.0.get(OsStr::new("PATH"))?);
        dirs.map(|dir| Path::new("/").join(dir).join(word)).find(|path| path.is_file())
    }

    /// It starts in `/`, because programs read settings and code from their directory.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().envs(&self.0).current_dir("/").stdin(Stdio::null()).stderr(Stdio::null());
        command
    }
}

/// The words of a shell's line, and its quoted parts.
pub fn shell_words(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|letter: char| letter.is_whitespace() || "\"'`<>|&;()=".contains(letter));
    words.chain(line.split(['"', '\'']).skip(1).step_by(2))
}

/// The command and the log get this text, so it quotes neither a value nor a command's line or output.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Dotenv(#[from] DotenvError),
    #[error("it is not a regular file")]
    NotRegular,
    #[error("it has neither one line with the value, nor an assignment to that name")]
    NotFound,
    #[error("it has several lines, and none with that name. If the first is the value, use a command with `head -n 1`")]
    SeveralLines,
    #[error("its value refers to another variable. Write the value itself")]
    Reference,
    #[error("its value must have {MIN_VALUE_BYTES} to {MAX_VALUE_BYTES} characters")]
    Length,
    #[error("its value must be one line of ASCII, as in an HTTP header")]
    NotAscii,
    #[error("its command failed ({0}). Try it in the directory /, where it runs")]
    Failed(ExitStatus),
    #[error("its command did not end within {} s", COMMAND_TIMEOUT.as_secs())]
    TimedOut,
}

pub(super) struct Reader {
    name: String,
    source: SecretSource,
    output: Mutex<Option<CachedOutput>>,
}

struct CachedOutput {
    value: Result<String, Problem>,
    read_at: Instant,
    lifetime: Duration,
}

impl Reader {
    pub(super) fn new(name: &str, source: SecretSource) -> Reader {
        Reader { name: name.to_owned(), source, output: Mutex::default() }
    }

    fn read(&self) -> Result<String, Problem> {
        let value = match &self.source {
            SecretSource::Fixed(value) => value.clone(),
            SecretSource::File(path) => self.find_in(&read_file(path)?)?,
            SecretSource::Dotenv(path) => self.assigned_in(&read_file(path)?)?,
            SecretSource::Command { line, environment, .. } => self.find_in(&run(line, environment)?)?,
        };
        let value = value.trim();
        if !(MIN_VALUE_BYTES..=MAX_VALUE_BYTES).contains(&value.len()) {
            return Err(Problem::Length);
        }
        if !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
            return Err(Problem::NotAscii);
        }
        Ok(value.to_owned())
    }

    fn find_in(&self, content: &[u8]) -> Result<String, Problem> {
        let text = dotenv::text(content)?;
        let lines: Vec<_> =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        // Another name's assignment must not be sent as the value. In Base64, the sign is only at the end.
        let is_assignment =
            |line: &str| line.trim_end_matches('=').contains('=') || line.contains(&format!("{}=", self.name));
        match lines.as_slice() {
            [line] if !is_assignment(line) => Ok(line.trim_matches(['"', '\'']).to_owned()),
            [_, _, ..] if !text.contains(&self.name) => Err(Problem::SeveralLines),
            _ => self.assigned_in(content),
        }
    }

    fn assigned_in(&self, content: &[u8]) -> Result<String, Problem> {
        let found = dotenv::parse(content)?
            .assignments
            .into_iter()
            .rfind(|one| one.name == self.name)
            .ok_or(Problem::NotFound)?;
        if found.value.contains("${") || found.value.contains("$(") {
            return Err(Problem::Reference);
        }
        Ok(found.certain_value()?.to_owned())
    }

    fn error(&self, problem: &Problem) -> io::Error {
        let place = match &self.source {
            SecretSource::File(path) | SecretSource::Dotenv(path) => format!(" from {}", printable(path)),
            _ => String::new(),
        };
        io::Error::other(format!("cannot read the secret {}{place}: {problem}", self.name))
    }
}

impl SecretValue for Reader {
    fn get(&self) -> io::Result<String> {
        if !matches!(self.source, SecretSource::Command { .. }) {
            return self.read().map_err(|problem| self.error(&problem));
        }
        let mut cached = self.output.lock();
        cached.take_if(|output| output.read_at.elapsed() >= output.lifetime);
        let output = cached.get_or_insert_with(|| {
            let value = self.read();
            let lifetime = if value.is_ok() { OUTPUT_LIFETIME } else { MIN_COMMAND_INTERVAL };
            CachedOutput { value, read_at: Instant::now(), lifetime }
        });
        output.value.as_ref().cloned().map_err(|problem| self.error(problem))
    }

    fn note_rejected(&self) {
        if let Some(output) = &mut *self.output.lock() {
            output.lifetime = MIN_COMMAND_INTERVAL;
        }
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, Problem> {
    // A pipe could be read only once, and opening it would block.
    if !path.metadata()?.is_file() {
        return Err(Problem::NotRegular);
    }
    read_bounded(File::open(path)?)
}

fn read_bounded(file: File) -> Result<Vec<u8>, Problem> {
    let mut content = Vec::new();
    file.take(dotenv::MAX_BYTES + 1).read_to_end(&mut content)?;
    Ok(content)
}

/// The output goes to a file in memory. A pipe would stay open in a key agent that the command starts.
fn run(line: &str, environment: &HostEnvironment) -> Result<Vec<u8>, Problem> {
    let mut output = File::from(rustix::fs::memfd_create("secret", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
    let mut child = environment.command("/bin/sh").args(["-c", line]).stdout(output.try_clone()?).spawn()?;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    loop {
        match child.try_wait()? {
            Some(status) if status.success() => break,
            Some(status) => return Err(Problem::Failed(status)),
            None if Instant::now() < deadline && output.metadata()?.len() <= dotenv::MAX_BYTES => {
                std::thread::sleep(COMMAND_POLL);
            }
            None => {
                child.kill()?;
                child.wait()?;
                return Err(if Instant::now() < deadline { Problem::Length } else { Problem::TimedOut });
            }
        }
    }
    output.rewind()?;
    read_bounded(output)
}
