//! Says which members of a zone a grant, a revocation or a guard does not reach.

use nexus_kernel::ZoneIndex;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;

use crate::api::{Action, Occasion, RawPath};
use crate::db::sharing::Announcement;
use crate::error::{Error, Result};
use crate::hooks::Hooks;
use crate::parts::Call;
use crate::rebac::{parse_grantee, tuples};

const ADVICE: &str = "To share users and grants, give all members the same PostgreSQL database with --record-store";

pub(super) fn notices(hooks: &Hooks, call: Call<'_>, occasion: Occasion, path: &RawPath) -> Result<Vec<String>> {
    if !call.caller.is_admin() && occasion == Occasion::Guard {
        if !hooks.may_share(&call.caller.identity()?, &call.mounts.to_volume(&path.0)?)? {
            return Ok(Vec::new());
        }
    } else if !call.caller.is_admin() {
        match call.file(path, Action::Share) {
            Ok(_) => {}
            Err(error @ Error::Store(_)) => return Err(error),
            // No refusal, since callers may just have revoked their own right.
            Err(_) => return Ok(Vec::new()),
        }
    }
    let mut path = call.mounts.to_volume(&path.0)?;
    // The path of a guard need not exist yet.
    while occasion == Occasion::Guard && call.parts.tree.resolve(&path).is_err() && path.pop() {}
    let index = call.parts.tree.resolve(&path)?.node.zone();
    let mut notices = Vec::from_iter(about_record_stores(call, occasion, index)?);
    // Whatever the record store, each member has its own directories above a zone.
    if matches!(occasion, Occasion::Grant | Occasion::Guard) && index == ZoneIndex(0) {
        let (rule, command) = if occasion == Occasion::Grant { ("grant", "grant") } else { ("guard", "add it") };
        let mut sites = call.parts.tree.zone_sites()?.into_iter();
        let shared =
            sites.find(|(index, site)| site.path.starts_with(&path) && call.parts.host.zone_members(*index).len() > 1);
        if let Some((_, site)) = shared {
            notices.push(format!(
                "this {rule} holds only on this node, because {} is in no zone. For the other members, {command} on a \
                 zone itself, such as {}",
                call.mounts.text(&path),
                call.mounts.text(&site.path)
            ));
        }
    }
    if matches!(occasion, Occasion::Share | Occasion::Join) && notices.is_empty() && call.parts.host.has_records() {
        for above in path.ancestors().skip(1) {
            let dir = call.parts.tree.resolve(above)?.node;
            let object = tuples::file_object(&call.parts.tree.key(dir)?);
            if dir.zone() == ZoneIndex(0) && !tuples::on(&mut call.parts.db.read()?, &object)?.is_empty() {
                notices.push(format!(
                    "the grants on {} apply to the zone only on this node. For the other members, grant on the zone itself",
                    call.mounts.text(above)
                ));
            }
        }
    }
    Ok(notices)
}

/// Only admins learn of them, since they are on files that the caller may not see.
pub(super) fn other_grants(call: Call<'_>, user: &str, path: &RawPath) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    if !call.caller.is_admin() {
        return Ok(notices);
    }
    let path = call.mounts.to_volume(&path.0)?;
    let subject = tuples::subject_object(&parse_grantee(user)?);
    let grants = tuples::naming(&mut call.parts.db.read()?, &[subject])?;
    let files: Vec<_> = grants.iter().filter_map(|grant| tuples::file_key(&grant.object)).collect();
    let user = printable(user);
    for above in path.ancestors().skip(1) {
        if files.contains(&call.parts.tree.key(call.parts.tree.resolve(above)?.node)?) {
            notices
                .push(format!("{user} still has a grant on {}, which also applies below it", call.mounts.text(above)));
        }
    }
    let is_shared = call.parts.host.zone_members(call.parts.tree.resolve(&path)?.node.zone()).len() > 1;
    if is_shared && files.iter().any(|file| call.parts.tree.zone_index(&file.zone).is_none()) {
        notices.push(format!(
            "{user} has grants on other nodes' own files. One above the zone still gives access there: check with \
             `nexus-fuse why` on each member"
        ));
    }
    Ok(notices)
}

fn about_record_stores(call: Call<'_>, occasion: Occasion, index: ZoneIndex) -> Result<Option<String>> {
    let members = call.parts.host.zone_members(index);
    if members.is_empty() {
        return Ok(None);
    }
    let own = Announcement::own(&*call.parts.host, &call.parts.db)?;
    if let Err(error) = own.publish(&*call.parts.host, index) {
        tracing::debug!("the record store will be announced later: {error}");
    }
    let zone = call.parts.tree.zone(index)?;
    let mut has_users = own.has_users;
    let mut apart = Vec::new();
    for member in members.iter().filter(|member| !member.is_here) {
        let theirs = Announcement::of(member, &*zone)?;
        if !own.is_shared_with(&theirs) {
            has_users |= theirs.has_users;
            apart.push(printable(&member.name).to_string());
        }
    }
    apart.cold_sort();
    let names = apart.join(", ");
    // A member announces its database only some time after it has loaded a service.
    let reason = if own.database.is_some() {
        "They have not announced this node's record store as theirs"
    } else {
        "This node keeps its records in SQLite"
    };
    let does = if own.database.is_some() { "may" } else { "does" };
    let problem = match occasion {
        Occasion::Share if has_users && own.database.is_none() => {
            "users and grants do not follow the zone to other members".to_owned()
        }
        _ if apart.is_empty() => return Ok(None),
        Occasion::Join if has_users => {
            format!("this node {does} not share users and grants with these members: {names}")
        }
        Occasion::Grant => format!("this grant {does} not hold on these members: {names}"),
        Occasion::Revoke => format!("this revocation {does} not hold on these members: {names}"),
        Occasion::Guard => format!("this guard {does} not bind the clients of these members: {names}"),
        Occasion::Share | Occasion::Join => return Ok(None),
    };
    Ok(Some(format!("{problem}. {reason}. {ADVICE}")))
}
