//! `nexus-fuse context`: the subcommands that check and resolve manifests.

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Subcommand};
use nexus_client::values::{agent_name, typed_path};
use nexus_control::calls;
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::confine::write_bundle;
use nexus_run::manifest::{self, read_manifest};
use nexus_services::api::context::{ContextRequest, Lock, LockedSource, Reader};
use nexus_services::api::{Bundle, RawPath};

use crate::exit::CommandResult;
use crate::output::{Format, count, size, table};
use crate::services::MountFlag;

/// The lock file's name until it is complete.
const PARTIAL_LOCK: &str = ".context.lock.partial";

const EXAMPLES: &str = "\
Examples:
  nexus-fuse context check triage.toml --var event.path
  nexus-fuse context resolve review.toml --out /tmp/review
  nexus-fuse job submit --context review.toml -- ./review.sh

A manifest lists what an agent needs before it starts:

  [[source]]
  name = \"docs\"
  files = [\"README.md\", \"docs/**/*.md\"]

  [[source]]
  name = \"changes\"
  diff = \"nightly\"
  required = false

The other kinds of source are `events = 50`, `command = [\"git\", \"log\"]` and `search = \"words\"`.";

const RESOLVE: &str = "\
Examples:
  nexus-fuse context resolve review.toml --out /tmp/review --snapshot release
  nexus-fuse context resolve triage.toml --out /tmp/88 --agent clerk \\
      --var event.path=/mnt/nexus/inbox/88.pdf

The context is complete once the directory has the file context.lock.";

/// Check and resolve manifests of an agent's inputs
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct ContextArgs {
    #[command(subcommand)]
    command: ContextCommand,
    #[command(flatten)]
    mount: MountFlag,
}

#[derive(Subcommand, Debug, Clone)]
enum ContextCommand {
    /// Write a manifest's sources into a directory, and print their digest
    #[command(after_help = RESOLVE)]
    Resolve(ResolveArgs),
    /// Check a manifest without reading its sources
    #[command(after_help = "Examples:\n  nexus-fuse context check triage.toml --var event.path --var event.name")]
    Check {
        /// The manifest
        #[arg(value_parser = typed_path())]
        file: PathBuf,
        /// A variable that it will get. Can be repeated
        #[arg(long, value_name = "NAME")]
        var: Vec<String>,
        #[command(flatten)]
        format: Format,
    },
}

#[derive(Args, Debug, Clone)]
struct ResolveArgs {
    /// The manifest
    #[arg(value_parser = typed_path())]
    file: PathBuf,
    /// The directory to write, which must be empty or missing
    #[arg(long, value_name = "DIR", value_parser = typed_path())]
    out: PathBuf,
    /// Use the rights of this agent [default: yours]
    #[arg(long, value_name = "NAME", value_parser = agent_name)]
    agent: Option<String>,
    /// Read this snapshot [default: a new, temporary one]
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Set a variable. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = OsStringValueParser::new().try_map(variable))]
    var: Vec<(String, RawPath)>,
    #[command(flatten)]
    format: Format,
}

fn variable(text: OsString) -> CodedResult<(String, RawPath)> {
    let mut parts = text.as_bytes().splitn(2, |byte| *byte == b'=');
    match (parts.next().and_then(|name| str::from_utf8(name).ok()), parts.next()) {
        (Some(name), Some(value)) if !name.is_empty() => {
            Ok((name.to_owned(), RawPath(OsString::from_vec(value.into()).into())))
        }
        _ => Err(error!(InvalidInput, "expected NAME=VALUE")),
    }
}

/// Runs the command.
pub(super) fn run(args: &ContextArgs) -> CommandResult {
    match &args.command {
        ContextCommand::Resolve(resolve) => resolve_into(&args.mount, resolve),
        ContextCommand::Check { file, var, format } => {
            let manifest = read_manifest(file)?;
            let names: Vec<_> = manifest.sources.iter().map(|source| source.name.value.clone()).collect();
            let variables = var.iter().filter_map(|text| text.split('=').next()).map(str::to_owned).collect();
            let volume = args.mount.volume_of(&manifest::places(&manifest))?;
            volume.send(ContextRequest::Check { manifest, variables })?;
            let line = format!("the manifest is valid, with {}", count(names.len() as u64, "source"));
            format.print(&[line], &serde_json::json!({"sources": names}))
        }
    }
}

fn resolve_into(mount: &MountFlag, args: &ResolveArgs) -> CommandResult {
    let manifest = read_manifest(&args.file)?;
    let out = &args.out;
    require_empty(out)?;
    let values = args.var.iter().map(|(_, value)| value).filter(|value| value.0.is_absolute());
    let volume = mount.volume_of(manifest::places(&manifest).iter().chain(values))?;
    let reader = args.agent.clone().map_or(Reader::Caller, Reader::Agent);
    let variables = args.var.iter().cloned().collect();
    let context = volume.call(calls::resolve_context(manifest, reader, args.snapshot.clone(), variables))?;
    let digest = context.digest()?;
    let lock: Lock = serde_json::from_slice(context.get(Lock::FILE).unwrap_or_default())
        .or_code(ErrorCode::Protocol)
        .context("cannot read the daemon's lock file")?;
    write(context, out)?;
    let mut lines = table(["SOURCE", "KIND", "FILES", "SIZE", "STATE"], lock.sources.iter().map(row));
    lines.push(format!("context {digest}"));
    args.format.print(&lines, &serde_json::json!({"digest": digest, "sources": lock.sources}))
}

fn row(source: &LockedSource) -> [String; 5] {
    let mut state = match &source.error {
        Some(error) => format!("failed: {}", printable(error)),
        None if source.truncated => "truncated".to_owned(),
        None => "complete".to_owned(),
    };
    if !source.skipped.is_empty() {
        state += &format!(", skipped {} (links or special files)", source.skipped.len());
    }
    let bytes = source.files.iter().map(|file| file.bytes).sum();
    [source.name.clone(), source.kind.clone(), source.files.len().to_string(), size(bytes), state]
}

fn require_empty(dir: &Path) -> CodedResult<()> {
    match fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
        Ok(false) => Err(error!(InvalidState, "{} is not empty", printable(dir)).hint("name a new directory")),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(CodedError::from(error).context(format!("cannot use {}", printable(dir))))
        }
        _ => Ok(()),
    }
}

/// Writes a context. The lock file gets its name last.
fn write(mut context: Bundle, dir: &Path) -> CodedResult<()> {
    require_empty(dir)?;
    let mut lock = Bundle(context.0.extract_if(.., |file| file.path.0 == Path::new(Lock::FILE)).collect());
    lock.0.iter_mut().for_each(|file| file.path.0 = PARTIAL_LOCK.into());
    // Of two commands that write to one directory, only one can create it.
    write_bundle(&lock, dir)?;
    let rename = || fs::rename(dir.join(PARTIAL_LOCK), dir.join(Lock::FILE)).map_err(CodedError::from);
    write_bundle(&context, dir)
        .and_then(|()| rename())
        .map_err(|error| error.reword(|error| format!("{error}. {} is incomplete", printable(dir))).hint("remove it"))
}
