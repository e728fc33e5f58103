//! `nexus-fuse zone store`: shows, sets or moves a zone's store, and gives this member access to it.

mod flags;
mod joining;
pub(crate) mod show;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use nexus::backup::KeepPolicy;
use nexus::config::{StoreUrl, input};
use nexus::zones::ZoneStoreStatus;
use nexus_control::{ZoneRequest, calls};
use nexus_errors::{CodedResult, Context, error};
use serde_json::json;

use super::common::{CommonArgs, Outcome, Target};
use crate::backup_args::KEEP_HELP;
use crate::commands::flush::flush_all;
use crate::commands::store::OTHER_SIDE;
use crate::exit::CommandResult;
use crate::output::{field, size, warn};
use crate::progress::Progress;

pub(crate) use flags::{NewStoreFlags, StoreFlags, url_in};
pub(crate) use joining::JoinStoreFlags;

/// How often `--wait` asks how far a move is.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long `--wait` waits for a move that does not advance.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

const EXAMPLES: &str = "\
Examples:
  nexus-fuse zone store data                          # show it
  nexus-fuse zone store data s3://team/data --wait    # set it, or move to another
  nexus-fuse zone store data --keep-backups 30d
  nexus-fuse zone store data --approve --endpoint https://minio.example:9000
  nexus-fuse zone store data --revoke
  nexus-fuse zone store data --claim                  # after a restore elsewhere

The store holds the content of all members and the zone's backups, so the zone can be larger than
its members' disks. `nexus-fuse zone restore URL PATH` needs only the store and its key.

Credentials and keys never reach other members. Each one approves the store for itself, or else reads
and writes through those that have. A member's daemon uses the credentials that it was started with,
or those of --credentials-file.

The zone stays in use during a move, but is not backed up. The old store is left for you to delete.
The new store takes none of the old one's options: repeat --store-key to keep the content encrypted.";

/// Show, set or move the store that holds a zone's content and backups
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct StoreArgs {
    /// The zone: its name, an id prefix, or a path inside it. Optional if there is only one zone
    zone: Option<PathBuf>,
    /// The new store: s3://BUCKET/PREFIX, gs://..., az://... or file:///PATH. With --approve, the store to approve
    #[arg(value_parser = input::store_url)]
    url: Option<StoreUrl>,
    #[arg(long, value_name = "TIME", value_parser = KeepPolicy::parse)]
    #[arg(help = format!("{KEEP_HELP} [default: unchanged, at first 7d]"))]
    keep_backups: Option<KeepPolicy>,
    /// Allow a move from an encrypted store to one without --store-key
    #[arg(long, conflicts_with_all = ["store_key", "approve", "revoke"])]
    no_encryption: bool,
    /// Wait until all content is in the store, and the zone is backed up there
    #[arg(long)]
    wait: bool,
    /// Let this member use the store directly, with its own credentials
    #[arg(long, conflicts_with_all = ["keep_backups", "store_compression", "no_fencing"])]
    approve: bool,
    /// Stop this member from using the store directly
    #[arg(long, conflicts_with_all = ["approve", "keep_backups", "wait"])]
    revoke: bool,
    /// Take the store back after somebody has restored the zone elsewhere
    #[arg(long, conflicts_with_all = ["approve", "revoke", "keep_backups", "url"])]
    claim: bool,
    /// Claim it although it lacks content of the zone's files
    #[arg(long, requires = "claim")]
    force: bool,
    #[command(flatten)]
    common: CommonArgs,
    #[command(flatten)]
    flags: StoreFlags,
}

/// Runs the command.
pub(super) fn run(args: &StoreArgs) -> CommandResult {
    let mut zone = args.zone.as_deref();
    let mut url = args.url.clone();
    if url.is_none()
        && let Some(word) = zone
        && let Some(only_argument) = url_in(word)?
    {
        zone = None;
        url = Some(only_argument);
    }
    let target = Target::find(zone, args.common.mount.as_deref())?;
    let name = &target.zone.name;
    let Some(change) = args.change(target.key.clone(), url.as_ref())? else {
        if args.wait {
            wait(&target)?;
        }
        return print_status(&target, args);
    };
    let before = status(&target)?;
    if let ZoneRequest::SetStore { setup, .. } = &change
        && setup.place.key.is_none()
        && !args.no_encryption
        && before.as_ref().is_some_and(|old| old.encrypted)
    {
        return Err(error!(InvalidInput, "the present store is encrypted, and the new one would not be")
            .hint("give --store-key, or --no-encryption to upload the content in the clear"));
    }
    Progress::during("updating the zone's store", || target.volume.send(change))?;
    if args.wait || args.claim {
        wait(&target).context("the change is made, but waiting for the store failed")?;
    }
    let store = required_status(&target)?;
    let address = show::address(&store);
    let message = if args.approve {
        format!("this member of zone {name} uses the store {address} directly")
    } else if args.revoke {
        warn_if_inaccessible(&target);
        format!("this member of zone {name} no longer uses the store {address} directly")
    } else if args.claim {
        format!("zone {name} has its store {address} back. {OTHER_SIDE}")
    } else if url.is_some() {
        describe_new_store(name, before.as_ref(), &store, args.wait)
    } else {
        format!("zone {name}: {}", show::kept_backups(store.keep_backups_seconds, &store.keep_tiers))
    };
    let outcome = Outcome::message(name, message).with("id", target.zone.id.as_str());
    outcome.with("store", json!(store)).print(args.common.format)
}

impl StoreArgs {
    /// The request for the change that the arguments ask of the zone `name`, if any.
    fn change(&self, name: String, url: Option<&StoreUrl>) -> CodedResult<Option<ZoneRequest>> {
        if self.approve {
            return Ok(Some(ZoneRequest::ApproveStore { name, access: self.flags.access.to_access(url)? }));
        }
        if let Some(url) = url {
            if self.revoke || self.claim {
                return Err(error!(InvalidInput, "--revoke and --claim take no URL"));
            }
            let setup = self.flags.to_setup(url, self.keep_backups.as_ref())?;
            return Ok(Some(ZoneRequest::SetStore { name, setup: Box::new(setup) }));
        }
        self.flags.check_unused("give the URL of a new store, or --approve for the present one")?;
        if self.revoke {
            return Ok(Some(ZoneRequest::RevokeStore { name }));
        }
        if self.claim {
            return Ok(Some(ZoneRequest::ClaimStore { name, force: self.force }));
        }
        let keep = self.keep_backups.as_ref();
        Ok(keep.map(|keep| ZoneRequest::KeepBackups { name, keep_sec: keep.keep_seconds(), keep_tiers: keep.tiers() }))
    }
}

/// Warns if the zone has a store that no member can use.
pub(super) fn warn_if_inaccessible(target: &Target) {
    if let Ok(Some(store)) = status(target)
        && store.members_with_access.is_empty()
    {
        warn(&format!(
            "no member has access to the store of zone {}: its content is unreadable until one runs `zone store --approve`",
            target.zone.name
        ));
    }
}

fn describe_new_store(zone: &str, old: Option<&ZoneStoreStatus>, new: &ZoneStoreStatus, is_complete: bool) -> String {
    let address = show::address(new);
    let mut text = if is_complete {
        format!("zone {zone} has its content and a backup in {address}")
    } else if new.moving_from.is_empty() && new.last_backup.is_some() {
        format!("zone {zone} has the store {address}")
    } else {
        format!("zone {zone} is moving its content to {address}; `nexus-fuse zone store --wait` waits for that")
    };
    if let Some(old) = old.map(show::address).filter(|old| *old != address) {
        let when = if is_complete { "" } else { " after the move," };
        text += &format!(". The old store {old} remains: delete it{when} once you no longer need its backups");
    }
    text + ". Members without direct access get it with `nexus-fuse zone store --approve`"
}

fn print_status(target: &Target, args: &StoreArgs) -> CommandResult {
    let name = &target.zone.name;
    let store = status(target)?;
    let mut lines = Vec::new();
    if let Some(store) = &store {
        lines.push(format!("{name} ({})", target.zone.id));
        lines.extend(store.problem.iter().map(|problem| field("Problem", problem)));
        lines.extend(show::fields(store));
    } else {
        lines.push(format!("zone {name} has no store; `nexus-fuse zone store ZONE URL` sets one"));
    }
    args.common.format.print(&lines, &store)
}

fn status(target: &Target) -> CodedResult<Option<ZoneStoreStatus>> {
    if let Some(store) = target.volume.call(calls::zone_stores())?.remove(&target.zone.id) {
        return Ok(Some(store));
    }
    // A node that cannot know must not report that there is no store.
    let name = &target.zone.name;
    match target.volume.call(calls::list_zones())?.zones.iter().find(|zone| zone.id == target.zone.id) {
        None => Err(error!(Unavailable, "zone {name} is not open").hint("see `nexus-fuse zone status`")),
        Some(zone) if zone.witness => Err(error!(InvalidState, "this node is only a witness of zone {name}")
            .hint("run this on a member that has its files")),
        Some(_) => Ok(None),
    }
}

fn required_status(target: &Target) -> CodedResult<ZoneStoreStatus> {
    status(target)?.ok_or_else(|| {
        error!(InvalidState, "zone {} has no store", target.zone.name).hint("`nexus-fuse zone store ZONE URL` sets one")
    })
}

/// What is left of a move: from the earlier stores, or else from the members' disks to a store without a backup yet.
fn bytes_to_move(store: &ZoneStoreStatus) -> u64 {
    if store.moving_from.is_empty() && store.last_backup.is_none() { store.pending_bytes } else { store.moving_bytes }
}

/// Waits until the content that the zone has is in its current store, with a backup.
fn wait(target: &Target) -> CodedResult<()> {
    let progress = Progress::spinner("moving the content");
    let mut store = required_status(target)?;
    let total_bytes = bytes_to_move(&store);
    let mut advanced = Instant::now();
    while !store.moving_from.is_empty() || bytes_to_move(&store) > 0 {
        let left_bytes = bytes_to_move(&store);
        if advanced.elapsed() > STALL_TIMEOUT {
            let why = store.problem.map(|problem| format!(": {problem}")).unwrap_or_default();
            return Err(error!(Unavailable, "the move has stalled with {} left{why}", size(left_bytes))
                .hint("the zone keeps trying; see `nexus-fuse zone status`"));
        }
        progress.set_bytes(total_bytes.saturating_sub(left_bytes), total_bytes);
        std::thread::sleep(POLL_INTERVAL);
        store = required_status(target)?;
        if bytes_to_move(&store) < left_bytes {
            advanced = Instant::now();
        }
    }
    drop(progress);
    // Unlike a wait for no pending bytes, a flush ends even though programs keep writing.
    flush_all(&target.volume)
}
