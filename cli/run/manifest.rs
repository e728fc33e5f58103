//! Reads a manifest's TOML. The daemon checks what it says.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus::config::input;
use nexus_client::lookup::absolute;
use nexus_client::{connect, find, rooted};
use nexus_errors::{CodedError, CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::remote::RemoteMount;
use nexus_services::api::RawPath;
use nexus_services::api::context::{ManifestSource, SourceKind, SourceSpec, Text};
use serde::Deserialize;
use toml::{Spanned, Value};

use crate::script::script;

/// These two keep a job with its manifest within the size of a request.
const MAX_MANIFEST_BYTES: u64 = 64 << 10;
const MAX_SCRIPTS_BYTES: usize = 256 << 10;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_HITS: usize = 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    base: Option<Spanned<String>>,
    #[serde(default)]
    source: Vec<Table>,
}

/// A `[[source]]`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    name: Spanned<String>,
    required: Option<bool>,
    timeout: Option<Spanned<Value>>,
    #[serde(alias = "max-size")]
    max_size: Option<Spanned<Value>>,
    files: Option<Vec<Spanned<String>>>,
    diff: Option<Spanned<String>>,
    events: Option<usize>,
    command: Option<Vec<Spanned<String>>>,
    search: Option<Spanned<String>>,
    path: Option<Spanned<String>>,
    exclude: Option<Spanned<Vec<Spanned<String>>>>,
    limit: Option<Spanned<usize>>,
    semantic: Option<Spanned<bool>>,
}

/// A script is read with the caller's rights, and its command can print it. An agent that can edit the manifest must not
/// get other files that way.
fn check_script(dir: &Path, typed: &Path, content: &[u8]) -> CodedResult<()> {
    const EXTENSIONS: [&str; 8] = ["sh", "bash", "py", "js", "mjs", "pl", "rb", "php"];
    let top = dir.join(".").canonicalize().map_err(|_| error!(NotFound, "cannot resolve the manifest's directory"))?;
    let path: PathBuf = top.join(typed).components().collect();
    if !path.starts_with(&top) || !path.canonicalize().is_ok_and(|real| real == path) {
        return Err(error!(
            InvalidInput,
            "a script must be below the manifest's directory, and its path must have no symbolic link"
        ));
    }
    let is_script =
        content.starts_with(b"#!") || EXTENSIONS.iter().any(|known| path.extension() == Some(known.as_ref()));
    is_script
        .then_some(())
        .ok_or_else(|| error!(InvalidInput, "a script must start with #!, or have an extension such as .sh or .py"))
}

/// Reads a manifest with the scripts that it names.
pub fn read_manifest(path: &Path) -> CodedResult<ManifestSource> {
    let (name, mut bytes) = (printable(path).to_string(), Vec::new());
    File::open(path)
        .and_then(|file| file.take(MAX_MANIFEST_BYTES + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read the manifest {name}"))?;
    if bytes.len() as u64 > MAX_MANIFEST_BYTES {
        return Err(error!(LimitExceeded, "{name}: a manifest has at most 64 KiB"));
    }
    let text =
        input::decode(&bytes).map_err(|line| error!(InvalidInput, "{name}, line {line}: this is not UTF-8 text"))?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let dir = dir.canonicalize().with_context(|| format!("cannot resolve the directory of {name}"))?;
    Parser { name: &name, text: &text, dir: &dir }.document()
}

struct Parser<'a> {
    name: &'a str,
    text: &'a str,
    /// The manifest's directory on this machine.
    dir: &'a Path,
}

impl Parser<'_> {
    fn document(&self) -> CodedResult<ManifestSource> {
        let Document { base, source } = toml::from_str(self.text)
            .map_err(|error| self.error(error.span().unwrap_or_default(), &error.message().replace('\n', ", ")))?;
        if source.is_empty() {
            return Err(error!(InvalidInput, "{}: there is no [[source]]", self.name));
        }
        // A server's paths are not those of this machine.
        let is_in_volume =
            RemoteMount::around(self.dir).is_some() || !connect::has_server() && find::around(self.dir).is_some();
        let base = match base {
            Some(base) if base.get_ref().contains("{{") => {
                return Err(self.error(base.span(), "`base` cannot have variables"));
            }
            Some(base) => {
                Some(absolute(&self.dir.join(base.get_ref())).map_err(|error| self.place(base.span(), error))?)
            }
            None => is_in_volume.then(|| absolute(self.dir)).transpose()?,
        };
        let mut room = MAX_SCRIPTS_BYTES;
        let sources = source.into_iter().map(|table| self.source(table, &mut room)).collect::<Result<_, _>>()?;
        Ok(ManifestSource { name: self.name.to_owned(), base, sources })
    }

    /// `room` is what is left for scripts.
    fn source(&self, table: Table, room: &mut usize) -> CodedResult<SourceSpec> {
        let Table {
            name,
            required,
            timeout,
            max_size,
            files,
            diff,
            events,
            command,
            search,
            path,
            exclude,
            limit,
            semantic,
        } = table;
        let misplaced = [
            (
                path.as_ref().map(Spanned::span),
                files.is_none(),
                "`path` does not go with `files`, which has its own paths",
            ),
            (exclude.as_ref().map(Spanned::span), files.is_some(), "`exclude` goes only with `files`"),
            (limit.as_ref().map(Spanned::span), search.is_some(), "`limit` goes only with `search`"),
            (semantic.as_ref().map(Spanned::span), search.is_some(), "`semantic` goes only with `search`"),
        ];
        let kind = match (&files, diff, events, command, search) {
            (Some(_), None, None, None, None) => SourceKind::Files {
                exclude: exclude.iter().flat_map(Spanned::get_ref).map(|glob| self.text(glob)).collect(),
            },
            (None, Some(since), None, None, None) => SourceKind::Diff { since: self.text(&since) },
            (None, None, Some(limit), None, None) => SourceKind::Events { limit },
            (None, None, None, Some(argv), None) => self.command(&argv, room)?,
            (None, None, None, None, Some(query)) => SourceKind::Search {
                query: self.text(&query),
                limit: limit.map_or(DEFAULT_HITS, Spanned::into_inner),
                semantic: semantic.is_some_and(Spanned::into_inner),
            },
            _ => {
                let problem = "a source needs exactly one of `files`, `diff`, `events`, `command` and `search`";
                return Err(self.error(name.span(), problem));
            }
        };
        if let Some((Some(span), _, problem)) = misplaced.into_iter().find(|(span, fits, _)| span.is_some() && !fits) {
            return Err(self.error(span, problem));
        }
        let paths = files.unwrap_or_else(|| vec![path.unwrap_or_else(|| Spanned::new(name.span(), ".".to_owned()))]);
        let timeout = self.quantity(timeout, input::duration_with_unit)?.unwrap_or(DEFAULT_TIMEOUT);
        Ok(SourceSpec {
            name: self.text(&name),
            required: required.unwrap_or(true),
            timeout_ms: timeout.as_millis().try_into().unwrap_or(u64::MAX),
            max_bytes: self.quantity(max_size, input::size)?,
            paths: paths.iter().map(|path| self.path(path)).collect(),
            kind,
        })
    }

    fn command(&self, argv: &[Spanned<String>], room: &mut usize) -> CodedResult<SourceKind> {
        let placed = |error| self.place(argv.first().map(Spanned::span).unwrap_or_default(), error);
        let words: Vec<_> = argv.iter().map(|word| OsString::from(word.get_ref())).collect();
        let script = script(&words, self.dir).map_err(placed)?;
        if let Some((word, content)) =
            script.as_ref().and_then(|(position, content)| Some((words.get(*position)?, content)))
        {
            check_script(self.dir, Path::new(word), &content.0).map_err(placed)?;
        }
        *room = room
            .checked_sub(script.as_ref().map_or(0, |(_, content)| content.0.len()))
            .ok_or_else(|| placed(error!(LimitExceeded, "the scripts of a manifest have at most 256 KiB together")))?;
        let env = std::env::var("PATH").into_iter().map(|path| ("PATH".to_owned(), path)).collect();
        Ok(SourceKind::Command { argv: argv.iter().map(|word| self.text(word)).collect(), script, env })
    }

    /// Parses a size or a duration, which may be written as a bare number.
    fn quantity<T>(
        &self,
        value: Option<Spanned<Value>>,
        parse: fn(&str) -> Result<T, String>,
    ) -> CodedResult<Option<T>> {
        let parse = |value: Spanned<Value>| {
            let text = value.get_ref().as_str().map_or_else(|| value.get_ref().to_string(), str::to_owned);
            parse(&text).map_err(|problem| self.error(value.span(), &problem))
        };
        value.map(parse).transpose()
    }

    /// A server knows nothing of the mount points of its clients.
    fn path(&self, path: &Spanned<String>) -> Text {
        let typed = Path::new(path.get_ref());
        let remote = typed.is_absolute().then(|| rooted::locate(typed)).flatten();
        let remote = remote.and_then(|(_, path)| path.into_os_string().into_string().ok());
        Text { value: remote.unwrap_or_else(|| path.get_ref().clone()), at: self.position(path.span()) }
    }

    fn text(&self, text: &Spanned<String>) -> Text {
        Text { value: text.get_ref().clone(), at: self.position(text.span()) }
    }

    fn position(&self, span: Range<usize>) -> (usize, usize) {
        let before = self.text.get(..span.start).unwrap_or_default();
        (before.split('\n').count(), before.chars().rev().take_while(|c| *c != '\n').count() + 1)
    }

    fn error(&self, span: Range<usize>, problem: &str) -> CodedError {
        self.place(span, error!(InvalidInput, "{problem}"))
    }

    /// Adds where in the manifest an error arose.
    fn place(&self, span: Range<usize>, error: CodedError) -> CodedError {
        let (line, column) = self.position(span);
        error.context(format!("{}, line {line}, column {column}", self.name))
    }
}

/// The paths by which to find a manifest's volume.
pub fn places(manifest: &ManifestSource) -> Vec<RawPath> {
    let written =
        manifest.sources.iter().flat_map(|source| &source.paths).map(|path| RawPath(path.value.clone().into()));
    written.filter(|path| path.0.is_absolute()).chain(manifest.base.clone()).collect()
}
