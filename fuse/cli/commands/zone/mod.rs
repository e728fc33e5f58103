//! `nexus-fuse share`, `join` and `zone`: directories that several nodes have.

mod display;
mod share;
mod target;
mod watch;

use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_kernel::text::printable;
use serde::Serialize;
use serde_json::{Value, json};

use super::status::{json_text, text_lines};
use crate::cli::find;
use crate::cli::zone_args::{
    DestroyArgs, JoinArgs, LsArgs, MOST_REPLICAS, MemberArgs, MountOnly, Named, PlaceArgs, ShareArgs, ZoneCommand,
};
use crate::control::{ControlError, FailedZoneStatus, Reply, Request, SharedZoneStatus, UnjoinedZone, ZoneRequest};
use target::Target;

/// A zone of some size takes a while to be made, or to arrive.
const PATIENCE: Duration = Duration::from_secs(3600);

/// A command's result, in both formats.
struct Output {
    lines: Vec<String>,
    json: Value,
}

impl Output {
    fn message(zone: &str, message: String) -> Output {
        Output { json: json!({ "zone": zone, "message": message }), lines: vec![message] }
    }

    fn mounted(zone: &str, path: &Path) -> Output {
        Output::message(zone, format!("zone {zone} is at {}", path.display())).with("path", path.to_string_lossy())
    }

    /// Adds a key to the JSON object.
    fn with(mut self, key: &str, value: impl Into<Value>) -> Output {
        if let Some(object) = self.json.as_object_mut() {
            object.insert(key.to_owned(), value.into());
        }
        self
    }
}

/// The text to print. Names in it come from other nodes, so it is escaped here, errors included.
fn render(result: Result<Output, String>, json: bool) -> Result<String, String> {
    match result {
        Ok(output) if json => serde_json::to_string_pretty(&output.json).map(json_text).map_err(|e| e.to_string()),
        Ok(output) => Ok(text_lines(&output.lines)),
        Err(error) => Err(printable(&error).to_string()),
    }
}

/// Makes a directory a zone.
pub fn share(args: &ShareArgs) -> Result<String, String> {
    render(share::share(args), args.json)
}

/// Joins a zone.
pub fn join(args: &JoinArgs) -> Result<String, String> {
    render(share::join(args), args.json)
}

/// Runs a command about zones.
pub fn run(command: &ZoneCommand) -> Result<String, String> {
    let user = rustix::process::getuid().as_raw();
    match command {
        ZoneCommand::Ls(args) => render(ls(args), args.json),
        ZoneCommand::Status(args) => render(status(args), args.on.json),
        ZoneCommand::Invite(args) => on_zone(args.named.zone.as_deref(), &args.named.on, |target, zone| {
            let (ttl_sec, witness) = (args.ttl.as_secs(), args.witness);
            let invite = text_of(target.ask(|name| ZoneRequest::Invite { name, ttl_sec, witness })?)?;
            Ok(Output { json: json!({ "zone": zone, "invitation": invite }), lines: vec![invite] })
        }),
        ZoneCommand::RemoveMember(args) => on_member(args, |target, zone, member| {
            target.ask(|name| ZoneRequest::RemoveMember { name, member: member.to_owned() })?;
            Ok(format!("{member} is no member of {zone} any more; invitations from before are void"))
        }),
        ZoneCommand::TransferLeader(args) => on_member(args, |target, zone, member| {
            target.ask(|name| ZoneRequest::TransferLeader { name, member: member.to_owned() })?;
            Ok(format!("{member} leads {zone}"))
        }),
        ZoneCommand::Locate(args) => {
            let (word, member, address) = match &args.third {
                Some(address) => (Some(&*args.first), args.second.clone(), address),
                None => (None, args.first.to_string_lossy().into_owned(), &args.second),
            };
            let address = nexus::input::peer_address(address)?;
            on_zone(word, &args.on, |target, zone| {
                target.ask(|name| ZoneRequest::Locate { name, member: member.clone(), address: address.clone() })?;
                let message = format!("{member} answers at {address}, and the members of {zone} tell each other");
                Ok(Output::message(zone, message))
            })
        }
        ZoneCommand::Replicas(args) => on_zone(args.second.map(|_| &*args.first), &args.on, |target, zone| {
            let count = args.second.or_else(|| args.first.to_str()?.trim().parse().ok());
            let replicas = count.filter(|count| (1..=MOST_REPLICAS).contains(count)).ok_or_else(|| {
                format!("give a number of copies from 1 to {MOST_REPLICAS}: `nexus-fuse zone replicas [ZONE] COUNT`")
            })?;
            target.ask(|name| ZoneRequest::SetReplicas { name, replicas })?;
            let message = format!("content of {zone} is kept on {replicas} nodes from now on");
            Ok(Output::message(zone, message).with("replicas", replicas))
        }),
        ZoneCommand::Open(args) => on_zone(args.zone.as_deref(), &args.on, |target, zone| {
            target.ask(|name| ZoneRequest::Open { name, open: !args.no })?;
            let message = match args.no {
                true => format!("zone {zone} is joined by invitation alone"),
                false => format!("members of the zones that it stands in may join zone {zone}"),
            };
            Ok(Output::message(zone, message).with("open", !args.no))
        }),
        ZoneCommand::Create(args) => render(create(&args.name, &args.on), args.on.json),
        ZoneCommand::Mount(args) => render(mount(args, false), args.json),
        ZoneCommand::Restore(args) => render(mount(args, true), args.json),
        ZoneCommand::Unmount(args) => render(unmount(args), args.on.json),
        ZoneCommand::Destroy(args) => on_zone(args.zone.as_deref(), &args.on, |target, _| destroy(target, args, user)),
        ZoneCommand::Recover(args) => on_zone(args.zone.as_deref(), &args.on, |target, zone| {
            if args.yes && args.zone.is_none() {
                return Err(format!("this can't be undone, so name the zone: `nexus-fuse zone recover {zone} --yes`"));
            }
            let (keep, yes) = (args.keep.clone(), args.yes);
            let done = text_of(target.ask(|name| ZoneRequest::Recover { name, keep, yes, user })?)?;
            Ok(Output::message(zone, format!("zone {zone}: {done}")))
        }),
        ZoneCommand::Watch(args) => watch::watch(args).map_err(|error| printable(&error).to_string()),
        ZoneCommand::Audit(on) => render(audit(on), on.json),
        ZoneCommand::Leave(args) => on_zone(args.zone.as_deref(), &args.on, |target, zone| {
            target.ask(|name| ZoneRequest::Leave { name })?;
            Ok(Output::message(zone, format!("this node has left zone {zone}")))
        }),
        ZoneCommand::Digest(args) => on_zone(args.zone.as_deref(), &args.on, |target, zone| {
            let text = text_of(target.ask(|name| ZoneRequest::Digest { name })?)?;
            let (digest, index) = text.split_once(" at ").unwrap_or((&text, ""));
            let json = json!({ "zone": zone, "digest": digest, "index": index.parse::<u64>().ok() });
            Ok(Output { lines: vec![text], json })
        }),
    }
}

/// Runs `command` with the zone that is meant and its name.
fn on_zone(
    word: Option<&Path>,
    on: &MountOnly,
    command: impl FnOnce(&Target, &str) -> Result<Output, String>,
) -> Result<String, String> {
    let target = Target::find(word, on.mount.as_deref());
    render(target.and_then(|target| Ok(command(&target, &target.zone.name)?.with("id", target.zone.id))), on.json)
}

/// Runs `command` with the zone that is meant, its name, and the member.
fn on_member(
    args: &MemberArgs,
    command: impl FnOnce(&Target, &str, &str) -> Result<String, String>,
) -> Result<String, String> {
    let word = args.second.as_ref().map(|_| &*args.first);
    let member = args.second.as_ref().unwrap_or(&args.first).to_string_lossy();
    on_zone(word, &args.on, |target, zone| {
        // The member may have been forgotten, and one may have the zone's name.
        if word.is_none() && member == zone {
            return Err(format!("{zone} is the zone: give the member after it (see `nexus-fuse zone status`)"));
        }
        Ok(Output::message(zone, command(target, zone, &member)?).with("member", &*member))
    })
}

fn ls(args: &LsArgs) -> Result<Output, String> {
    let volumes = match (&args.path, &args.mount) {
        (Some(path), _) => vec![find::containing_zones(path)?.0],
        (None, None) if find::mounted()?.len() > 1 => find::mounted()?,
        (None, mount) => vec![volume_of(mount.as_deref())?],
    };
    let mut all = Listed::default();
    for volume in &volumes {
        let listed = probe(volume)?;
        all.zones.extend(listed.zones.into_iter().filter(|zone| zone.trashed_since.is_some() == args.trash));
        if !args.trash {
            all.closed.extend(listed.closed);
            all.elsewhere.extend(listed.elsewhere);
        }
    }
    let zones = all.zones.iter().map(|zone| display::trash_line(zone).unwrap_or_else(|| display::line(zone)));
    let lines = zones.chain(all.closed.iter().map(display::closed_line));
    let mut lines: Vec<String> = lines.chain(all.elsewhere.iter().map(display::elsewhere_line)).collect();
    if lines.is_empty() {
        lines.push(if args.trash { "nothing is in the trash" } else { "no zones" }.to_owned());
    }
    Ok(Output { lines, json: to_json(&all)? })
}

/// Shows the zone that is meant. Where several fit, it shows them all.
fn status(args: &Named) -> Result<Output, String> {
    let (word, mount) = (args.zone.as_deref(), args.on.mount.as_deref());
    let (listed, wanted, error) = match Target::find(word, mount) {
        Ok(target) => (probe(&target.volume)?, Some(target.key), None),
        Err(error) => {
            let listed = volume_of(mount).and_then(|volume| probe(&volume)).map_err(|_| error.clone())?;
            (listed, word.map(|word| word.to_string_lossy().into_owned()), Some(error))
        }
    };
    let fits = |name: &str, id: &str| wanted.as_ref().is_none_or(|wanted| name == wanted || id.starts_with(wanted));
    let mut zones: Vec<&SharedZoneStatus> = listed.zones.iter().filter(|zone| fits(&zone.name, &zone.id)).collect();
    if error.is_none() && zones.len() > 1 {
        // A short name can also be the beginning of another zone's id.
        zones.retain(|zone| [&zone.name, &zone.id].into_iter().any(|key| Some(key) == wanted.as_ref()));
    }
    let closed = listed.closed.iter().filter(|zone| fits(&zone.name, zone.id.as_deref().unwrap_or_default()));
    let mut lines: Vec<String> = closed.map(display::closed_line).collect();
    if zones.is_empty() {
        return Err(lines.pop().or(error).unwrap_or_else(|| "the zone is gone: see `nexus-fuse zone ls`".to_owned()));
    }
    lines.extend(zones.iter().flat_map(|zone| display::describe(zone)));
    Ok(Output { lines, json: to_json(&zones)? })
}

fn create(name: &str, on: &MountOnly) -> Result<Output, String> {
    let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let id =
        text_of(ask_volume(&volume_of(on.mount.as_deref())?, ZoneRequest::Create { name: name.to_owned(), owner })?)?;
    let message = format!("zone {name} ({id}) is there, and stands nowhere yet: `nexus-fuse zone mount`");
    Ok(Output::message(name, message).with("id", id))
}

fn mount(args: &PlaceArgs, from_trash: bool) -> Result<Output, String> {
    let directory = args.second.as_ref().unwrap_or(&args.first);
    share::on_empty_directory(directory, |volume, path, inode| {
        let target = match args.second {
            Some(_) => Target::find(Some(&args.first), volume.data.as_deref())?,
            None => Target::only(volume.clone(), |in_trash| in_trash || !from_trash)?,
        };
        ask_volume(volume, ZoneRequest::Mount { name: target.key, inode })?;
        Ok(Output::mounted(&target.zone.name, path).with("id", target.zone.id))
    })
}

fn unmount(args: &Named) -> Result<Output, String> {
    // A directory comes first: it may hold a zone that this node has not joined.
    let by_path = args.zone.as_deref().and_then(|path| find::containing_zones(path).ok());
    let (volume, path) = match (by_path, Target::find(args.zone.as_deref(), args.on.mount.as_deref())) {
        (Some(directory), Err(_)) => directory,
        (Some((volume, path)), _) if list(&volume, ZoneRequest::List)?.has_zone_at(&path) => (volume, path),
        (_, target) => {
            let Target { volume, zone, place, .. } = target?;
            match (place, zone.places.as_slice()) {
                (Some(place), _) => (volume, place),
                (None, [only]) => (volume, only.clone()),
                (None, []) => return Err(format!("zone {} is mounted nowhere", zone.name)),
                (None, _) => return Err(format!("zone {} is mounted in several places: give the path", zone.name)),
            }
        }
    };
    let what = text_of(ask_volume(&volume, ZoneRequest::Unmount { path: path.clone() })?)?;
    let message = format!("no zone is at {} any more; {what}", path.display());
    Ok(Output { json: json!({ "path": path.to_string_lossy(), "message": message }), lines: vec![message] })
}

fn destroy(target: &Target, args: &DestroyArgs, user: u32) -> Result<Output, String> {
    let zone = &target.zone.name;
    // A path below the zone's root looks like a request to delete only that, and a missing name may be an empty
    // shell variable.
    let is_root = |word: &Path, place: &PathBuf| word.canonicalize().is_ok_and(|path| path == *place);
    let is_explicit = args.zone.as_ref().is_some_and(|word| target.place.as_ref().is_none_or(|at| is_root(word, at)));
    if !args.yes || !is_explicit {
        return Err(format!(
            "all files of zone {zone} would be gone {}, and nothing brings them back: {}say --yes if that is meant",
            if args.here { "here" } else { "for all its members" },
            if is_explicit { "" } else { "give the zone's name and " }
        ));
    }
    let done = text_of(target.ask(|name| ZoneRequest::Destroy { name, here: args.here, user })?)?;
    Ok(Output::message(zone, format!("zone {zone}: {done}")))
}

fn audit(on: &MountOnly) -> Result<Output, String> {
    let text = text_of(ask_volume(&volume_of(on.mount.as_deref())?, ZoneRequest::Audit)?)?;
    let entries = text.lines().filter_map(|line| line.split_once(' '));
    let json = entries.map(|(time, message)| json!({ "time": time, "message": message })).collect();
    Ok(Output { lines: text.lines().map(str::to_owned).collect(), json })
}

/// The zones of a volume.
#[derive(Default, Serialize)]
struct Listed {
    zones: Vec<SharedZoneStatus>,
    closed: Vec<FailedZoneStatus>,
    elsewhere: Vec<UnjoinedZone>,
}

impl Listed {
    fn has_zone_at(&self, path: &Path) -> bool {
        let open = self.zones.iter().flat_map(|zone| zone.places.iter().chain(&zone.mounts));
        let closed = self.closed.iter().flat_map(|zone| &zone.places);
        open.chain(closed).chain(self.elsewhere.iter().map(|zone| &zone.path)).any(|place| place == path)
    }
}

fn list(volume: &find::Volume, ask: ZoneRequest) -> Result<Listed, String> {
    match ask_volume(volume, ask)? {
        Reply::Zones { zones, closed, elsewhere } => Ok(Listed { zones, closed, elsewhere }),
        other => Err(find::unexpected(&other)),
    }
}

/// Lists the zones with the state of their members. Older daemons can only list them.
fn probe(volume: &find::Volume) -> Result<Listed, String> {
    list(volume, ZoneRequest::Probe).or_else(|_| list(volume, ZoneRequest::List))
}

fn to_json(value: &impl Serialize) -> Result<Value, String> {
    serde_json::to_value(value).map_err(|error| error.to_string())
}

/// The volume that `--mount` names, or else the nearest mount.
fn volume_of(mount: Option<&Path>) -> Result<find::Volume, String> {
    if mount.is_some() {
        return find::by_name(mount, None);
    }
    find::nearest()
}

fn ask_volume(volume: &find::Volume, ask: ZoneRequest) -> Result<Reply, String> {
    volume.ask(&Request::Zone { ask }, PATIENCE).map_err(|error| match error {
        ControlError::NobodyThere(_) => format!("the daemon of {} is gone: mount it again", volume.name()),
        error => error.to_string(),
    })
}

fn text_of(reply: Reply) -> Result<String, String> {
    match reply {
        Reply::Text { text } => Ok(text),
        other => Err(find::unexpected(&other)),
    }
}
