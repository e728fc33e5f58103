//! `nexus-fuse hook add`.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use nexus_client::values::{ttl, typed_path};
use nexus_control::calls;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_run::rules;
use nexus_services::api::hooks::{HandlerSpec, HookSpec, OwnerMount, Phase};
use nexus_services::api::{Blob, RawPath, RightsSpec};

use crate::confined::{EnvArgs, RightsArgs};
use crate::exit::CommandResult;
use crate::output::Format;
use crate::services::{MountFlag, Occasion, warn_of_unshared_rights};

const USAGE: &str = "nexus-fuse hook add [OPTIONS] <NAME> --on <PHASE> --path <GLOB> <--deny-if <RULE>|--webhook <URL>|-- <COMMAND>...>";
const WILDCARDS: [char; 5] = ['*', '?', '[', '{', '\\'];
const MAX_SECRET_BYTES: u64 = 1024;
const COMMAND_FLAGS: [&str; 7] = ["agent", "read", "write", "hide", "read_only", "protect_git", "env"];

#[derive(Args, Debug, Clone)]
#[command(override_usage = USAGE, group(ArgGroup::new("handler").required(true).args(["deny_if", "webhook", "command"])))]
pub(crate) struct AddArgs {
    /// The hook's name
    name: String,
    /// When it runs: pre- or post- with open, create, delete, rename, setattr or merge, or closed
    #[arg(long, value_name = "PHASE")]
    on: Phase,
    /// The files that it is about, with everything below them. Quote wildcards
    #[arg(long, value_name = "GLOB", value_parser = typed_path())]
    path: PathBuf,
    /// Only for this user or agent, and the agents below it. Can be repeated [default: everybody]
    #[arg(long)]
    principal: Vec<String>,
    /// The highest runs first
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    priority: i32,
    /// A guard that takes longer denies [default: 10s for guards, 30m for pre-merge, 1m for observers]
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    timeout: Option<u64>,
    /// Veto if this CEL expression is true
    #[arg(long, value_name = "RULE", conflicts_with_all = COMMAND_FLAGS)]
    deny_if: Option<String>,
    /// Post each event to this URL, with a signature. A status other than 2xx vetoes. For admins
    #[arg(long, value_name = "URL", conflicts_with_all = COMMAND_FLAGS)]
    webhook: Option<String>,
    /// Sign with the secret in this file [default: generate one, and print it once]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["deny_if", "command"], value_parser = typed_path())]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    rights: RightsArgs,
    #[command(flatten)]
    env: EnvArgs,
    #[command(flatten)]
    format: Format,
    /// The program and its arguments. A script is pinned: later edits do not change the hook
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(super) fn run(mount: &MountFlag, args: &AddArgs) -> CommandResult {
    let (literal, glob) = split(&args.path)?;
    let (volume, RawPath(base)) = mount.locate(&literal)?;
    // Symbolic links and the current directory bring in names that the user has not typed.
    let base = base.to_str().filter(|base| !base.contains(WILDCARDS)).ok_or_else(|| {
        error!(InvalidInput, "{} cannot start a pattern: it is not UTF-8, or has one of * ? [ {{ \\", printable(&base))
    })?;
    let pattern = if glob.is_empty() { base.to_owned() } else { format!("{}/{glob}", base.trim_end_matches('/')) };
    let handler = match (&args.deny_if, &args.webhook) {
        (Some(text), _) => HandlerSpec::Rule { text: text.clone() },
        (_, Some(url)) => {
            HandlerSpec::Webhook { url: url.clone(), secret: args.secret_file.as_deref().map(read_secret).transpose()? }
        }
        _ => HandlerSpec::Command { command: args.env.command(&args.command)?, rights: args.rights.spec()? },
    };
    let warnings = match &handler {
        HandlerSpec::Command { rights, .. } => {
            // The command starts in the innermost directory that exists around the hook's matches.
            let dir = Path::new(base).ancestors().find(|dir| volume.has_paths_from_root() || dir.is_dir());
            rules::check(
                &volume,
                &RightsSpec { dir: dir.map(|dir| RawPath(dir.into())), ..rights.clone() },
                rights.scope.write.is_empty(),
            )
        }
        _ => rules::Warnings::default(),
    };
    let spec = HookSpec {
        name: args.name.clone(),
        phase: args.on,
        pattern,
        principals: args.principal.clone(),
        priority: args.priority,
        timeout_sec: args.timeout,
        handler,
    };
    let calls::Added { hook, secret, mounts } = volume.call(calls::add_hook(Box::new(spec)))?;
    warnings.print();
    super::warn_if_inactive(Some(&hook));
    if hook.phase.is_guard() {
        warn_of_unshared_rights(&volume, Occasion::Guard, Path::new(base));
    }
    let mut lines = vec![format!("added hook {}: {} on {}", hook.name, hook.phase, printable(&hook.path))];
    lines.extend(coverage(hook.phase, &mounts));
    lines.extend(secret.iter().map(|secret| format!("its secret, which is not shown again: {secret}")));
    args.format.print(&lines, &serde_json::json!({"hook": hook, "secret": secret, "mounts": mounts}))
}

/// Splits a pattern before the first name with a wildcard.
fn split(typed: &Path) -> CodedResult<(PathBuf, String)> {
    let text =
        typed.to_str().ok_or_else(|| error!(InvalidInput, "invalid pattern {}: it is not UTF-8", printable(typed)))?;
    let Some(wildcard) = text.find(WILDCARDS) else { return Ok((typed.to_owned(), String::new())) };
    let (literal, glob) = text.split_at(text.split_at(wildcard).0.rfind('/').map_or(0, |slash| slash + 1));
    Ok((if literal.is_empty() { "." } else { literal }.into(), glob.to_owned()))
}

fn read_secret(path: &Path) -> CodedResult<Blob> {
    let mut content = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_SECRET_BYTES).read_to_end(&mut content));
    read.map(|_| Blob(content)).with_context(|| format!("cannot read {}", printable(path)))
}

/// Says whose operations a hook gets.
fn coverage(phase: Phase, mounts: &[OwnerMount]) -> Vec<String> {
    if matches!(phase, Phase::PreMerge | Phase::PostMerge) {
        return vec!["it applies to every merge, including the owner's".to_owned()];
    }
    if !phase.is_guard() && phase != Phase::PostOpen {
        return vec!["it applies to every mount and client, including the owner's plain mount".to_owned()];
    }
    let line = |OwnerMount { path, supervised }: &OwnerMount| match (printable(&path.0), supervised) {
        (path, true) => format!("it covers the owner's mount {path}, which is supervised"),
        (path, false) => format!("it does NOT cover the owner's plain mount {path}: mount that with -o supervised"),
    };
    let others = "it applies to views, runs, jobs, remote clients, MCP and the library".to_owned();
    [others].into_iter().chain(mounts.iter().map(line)).collect()
}
