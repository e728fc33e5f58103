//! `nexus-fuse mount --from`: mounts a backup of a volume or a zone, read-only.

use std::process::ExitCode;

use nexus::backup::{PreparedView, prepare_view, remove_view};
use nexus::config::{Environment, StoreUrl, input};
use nexus::data_dir::{DataDir, Found};
use nexus::{Config, Settings};
use nexus_control::format::rfc3339;
use nexus_errors::{ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::daemon::{self, Extras, Plan, Ready};

use super::{MountArgs, parse, run_here};
use crate::exit::CommandResult;
use crate::output::{field, shell_word};
use crate::progress::Progress;

/// The arguments of `mount` that apply to a backup, by their ids.
const APPLICABLE: &[&str] = &[
    "target",
    "from",
    "at",
    "options",
    "transport",
    "foreground",
    "log",
    "config",
    "data",
    "memory",
    "cache",
    "endpoint",
    "region",
    "store_key",
    "store_cache",
    "store_max_requests",
    "store_download_limit",
];

pub(super) fn run(args: &MountArgs, url: &StoreUrl) -> CommandResult {
    args.remote.check_only(APPLICABLE, "a backup")?;
    let options = args.all_options();
    let parsed = parse(&options)?;
    if parsed.read_only == Some(false) || parsed.remount || parsed.principal.is_some() || parsed.data.is_some() {
        return Err(error!(InvalidInput, "the options rw, remount, as= and data= do not apply to a backup"));
    }
    let environment = Environment::of_process();
    let parent = match &args.volume.data {
        Some(data) => std::path::absolute(data)?,
        None => environment.volumes()?.join(".backups"),
    };
    if matches!(DataDir::inspect(&parent), Ok(Found::Volume(_) | Found::Unfinished(_))) {
        return Err(error!(InvalidInput, "{} has a volume", printable(&parent))
            .hint("leave out --data, which here only says where the backup's cache goes"));
    }
    let target = std::path::absolute(input::path(&args.target).or_code(ErrorCode::InvalidInput)?)?;
    let flags = Settings { data: Some(parent), store: Some(url.clone()), ..args.volume.settings()? };
    let given = Settings::layered(args.volume.config.as_deref(), flags)?;
    let config = given.clone().resolve(&environment)?;
    let view = Progress::during("reading the backup", || prepare_view(&config, args.remote.backup.at))?;
    // The view has recorded its stores, and nothing else of this machine's own volumes applies to it.
    let settings = Settings {
        data: Some(view.data.clone()),
        options: Some(format!("ro,{options}").trim_end_matches(',').to_owned()),
        memory: given.memory,
        cache: given.cache,
        log: given.log,
        store_cache: given.store_cache,
        store_max_requests: given.store_max_requests,
        store_download_limit: given.store_download_limit,
        ..Settings::default()
    };
    let start = |config: Config| {
        let source = view.data.to_string_lossy().into_owned();
        let plan = Plan { target, source, config, extras: Extras::default(), log_to_file: true };
        if args.foreground {
            return run_here(args, plan, &mut |ready| announce(url, &view, ready));
        }
        announce(url, &view, &daemon::start(&plan, &[])?);
        Ok(ExitCode::SUCCESS)
    };
    settings.resolve(&environment).map_err(Into::into).and_then(start).inspect_err(|_| remove_view(&view.data))
}

fn announce(url: &StoreUrl, view: &PreparedView, ready: &Ready) {
    let mut lines = vec![format!("mounted at {}, read-only", ready.target.display())];
    let lack = if view.backup.is_complete { "" } else { ", which lacks some content" };
    lines.push(field("Backup", format!("{url} as of {}{lack}", rfc3339(view.backup.time()))));
    lines.extend(view.notes.iter().chain(&ready.notes).map(|note| field("Note", note)));
    lines.push(field("Unmount", format!("nexus-fuse umount {}", shell_word(&ready.target))));
    for line in &lines {
        println!("{}", printable(line));
    }
}
