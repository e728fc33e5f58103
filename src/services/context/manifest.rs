//! [`Manifest`]: the checked form of a manifest, which any member of its zone can resolve.

use std::path::Path;

use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use super::paths::PathTemplate;
use super::{AGENT_ID, files, template};
use crate::api::context::{ManifestSource, SourceKind, SourceSpec, Text};
use crate::api::{CommandSpec, RawPath};
use crate::error::{Result, invalid};
use crate::host::MountMap;
use crate::tasks::Program;

const MAX_SOURCES: usize = 32;
/// The most paths, and the most exclusions, of one source.
const MAX_PATHS: usize = 1024;
const MAX_NAME_BYTES: usize = 64;
/// What the size limits of all sources may add up to.
const MAX_TOTAL_BYTES: u64 = 64 << 20;
const MAX_TIMEOUT_MS: u64 = 30 * 60 * 1000;
const MAX_EVENTS: usize = 10_000;
const MAX_HITS: usize = 100;
/// The programs whose first argument after the options is code. Digits and dots may follow these names.
const INTERPRETERS: [&str; 10] = ["sh", "bash", "dash", "zsh", "python", "node", "perl", "ruby", "php", "awk"];

#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(super) sources: Vec<Source>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Source {
    pub spec: SourceSpec,
    pub paths: Vec<PathTemplate>,
    pub max_bytes: usize,
}

impl Source {
    pub(super) fn name(&self) -> &str {
        &self.spec.name.value
    }
}

impl Manifest {
    /// Checks a manifest that will get these variables. Its paths are those that the caller sees.
    pub(super) fn new(written: &ManifestSource, variables: &[&str], mounts: &MountMap) -> Result<Manifest> {
        if variables.contains(&AGENT_ID) {
            return Err(invalid!("the variable {AGENT_ID} cannot be set: it is the name of the agent or user"));
        }
        let (checker, specs) = (Checker { written, known: [&[AGENT_ID], variables].concat() }, &written.sources);
        if specs.is_empty() {
            return Err(invalid!("{}: there is no [[source]]", printable(&written.name)));
        }
        // Fixed shares keep the result from depending on which source is faster.
        let claimed = specs.iter().filter_map(|spec| spec.max_bytes).fold(0, u64::saturating_add);
        let unlimited = specs.iter().filter(|spec| spec.max_bytes.is_none()).count().max(1);
        let share = MAX_TOTAL_BYTES.saturating_sub(claimed) / unlimited as u64;
        let (mut sources, mut total) = (Vec::<Source>::new(), 0u64);
        for spec in specs {
            let (name, max_bytes) = (&spec.name, spec.max_bytes.unwrap_or(share));
            let is_plain = name.value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
            total = total.saturating_add(max_bytes);
            checker.require(
                name,
                sources.len() < MAX_SOURCES,
                &format!("a manifest has at most {MAX_SOURCES} sources"),
            )?;
            checker.require(
                name,
                is_plain && (1..=MAX_NAME_BYTES).contains(&name.value.len()),
                &format!("a name has 1 to {MAX_NAME_BYTES} letters, digits, - and _"),
            )?;
            checker.require(
                name,
                sources.iter().all(|other| other.name() != name.value),
                "another source has this name",
            )?;
            checker.require(name, (1..=MAX_TIMEOUT_MS).contains(&spec.timeout_ms), "the timeout must be 1ms to 30m")?;
            checker.require(
                name,
                max_bytes > 0 && total <= MAX_TOTAL_BYTES,
                "each source needs a `max_size` of at least 1 byte, and together they have at most 64M",
            )?;
            checker.kind(spec)?;
            sources.push(Source {
                paths: checker.paths(spec, mounts)?,
                spec: spec.clone(),
                max_bytes: max_bytes as usize,
            });
        }
        Ok(Manifest { sources })
    }
}

/// Gives each error the position of its cause.
struct Checker<'a> {
    written: &'a ManifestSource,
    known: Vec<&'a str>,
}

impl Checker<'_> {
    fn at<T>(&self, text: &Text, result: Result<T>) -> Result<T> {
        let (file, (line, column)) = (printable(&self.written.name), text.at);
        result.map_err(|error| error.context(format!("{file}, line {line}, column {column}")))
    }

    fn require(&self, text: &Text, holds: bool, problem: &str) -> Result<()> {
        self.at(text, holds.then_some(()).ok_or_else(|| invalid!("{problem}")))
    }

    fn template(&self, text: &Text) -> Result<()> {
        self.at(text, template::check(&text.value, &self.known))
    }

    fn paths(&self, spec: &SourceSpec, mounts: &MountMap) -> Result<Vec<PathTemplate>> {
        let is_files = matches!(spec.kind, SourceKind::Files { .. });
        let most = if is_files { MAX_PATHS } else { 1 };
        self.require(&spec.name, (1..=most).contains(&spec.paths.len()), &format!("expected 1 to {most} paths"))?;
        let base = self.written.base.as_ref().map(|base| &*base.0);
        let parse = |path: &Text| {
            self.template(path)?;
            self.at(path, PathTemplate::new(&path.value, is_files, base, mounts))
        };
        spec.paths.iter().map(parse).collect()
    }

    fn kind(&self, SourceSpec { name, kind, .. }: &SourceSpec) -> Result<()> {
        match kind {
            SourceKind::Files { exclude } => {
                self.require(name, exclude.len() <= MAX_PATHS, &format!("expected at most {MAX_PATHS} exclusions"))?;
                exclude.iter().try_for_each(|glob| self.at(glob, files::exclusion(&glob.value)).map(drop))
            }
            SourceKind::Diff { since } => self.template(since),
            SourceKind::Events { limit } => {
                self.require(name, (1..=MAX_EVENTS).contains(limit), &format!("`events` must be 1 to {MAX_EVENTS}"))
            }
            SourceKind::Search { query, limit, .. } => {
                self.require(name, (1..=MAX_HITS).contains(limit), &format!("`limit` must be 1 to {MAX_HITS}"))?;
                self.template(query)
            }
            SourceKind::Command { argv, script, env } => {
                argv.iter().try_for_each(|argument| self.template(argument))?;
                let problem = "a variable cannot be part of a program or its code: pass it as a further argument";
                code(argv, script.is_some())
                    .try_for_each(|word| self.require(word, !template::has_variable(&word.value), problem))?;
                let argv = argv.iter().map(|word| RawPath(word.value.clone().into())).collect();
                self.at(name, Program::new(&CommandSpec { argv, script: script.clone(), env: env.clone() })).map(drop)
            }
        }
    }
}

/// The words of a command that say what is run: the program, and an interpreter's options and first other argument.
fn code(argv: &[Text], has_script: bool) -> impl Iterator<Item = &Text> {
    let program = argv.first().and_then(|word| Path::new(&word.value).file_name()?.to_str()).unwrap_or_default();
    let is_interpreter = INTERPRETERS.contains(&program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'));
    // An option can have a value, as in `bash -o pipefail -c CODE`.
    let after_flag = argv.iter().position(|word| word.value == "-c" && !has_script).map_or(0, |flag| flag + 2);
    let options = argv.iter().skip(1).take_while(|word| word.value.starts_with('-')).count();
    argv.iter().take(if is_interpreter { after_flag.max(options + 2) } else { 1 })
}
