//! Answers a [`MemberQuery`]: which member has made a change, and which members a grant does not reach.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nexus_kernel::ZoneIndex;
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use nexus_kernel::util::text::printable;

use super::Services;
use crate::api::{Action, MemberQuery, Occasion, RawPath};
use crate::db::sharing::Announcement;
use crate::db::to_json;
use crate::error::{Error, Result};
use crate::event_log::{AuditLog, members};
use crate::host::MountMap;
use crate::principal::Caller;
use crate::rebac::{parse_grantee, tuples};

const ADVICE: &str = "To share users and grants, give all members the same PostgreSQL database with --record-store";

pub(super) fn answer(services: &Services, caller: &Caller, query: &MemberQuery, mounts: &MountMap) -> Result<String> {
    match query.clone() {
        MemberQuery::Notices { occasion, path } => to_json(&notices(services, caller, occasion, &path, mounts)?),
        MemberQuery::OtherGrants { user, path } => to_json(&other_grants(services, caller, &user, &path, mounts)?),
        MemberQuery::Events { events, filter, after } => {
            services.load_for(caller, AuditLog::NAME)?;
            let mut found = members::of(&mut services.db.read()?, &events)?;
            if !found.is_empty() && !caller.is_admin() {
                let page = services.read_log(caller, &filter, after, u64::MAX, Duration::ZERO, mounts)?;
                let visible: BTreeSet<u64> = page.events.iter().map(|event| event.seq).cold_collect();
                found.retain(|seq, _| visible.contains(seq));
            }
            to_json(&BTreeMap::from_iter(found.into_iter().map(|(seq, one)| (seq, one.member))))
        }
    }
}

fn notices(
    services: &Services,
    caller: &Caller,
    occasion: Occasion,
    path: &RawPath,
    mounts: &MountMap,
) -> Result<Vec<String>> {
    if !caller.is_admin() && occasion == Occasion::Guard {
        if !services.hooks.may_share(&caller.identity()?, &mounts.to_volume(&path.0)?)? {
            return Ok(Vec::new());
        }
    } else if !caller.is_admin() {
        match services.file(caller, path, Action::Share, mounts) {
            Ok(_) => {}
            Err(error @ Error::Store(_)) => return Err(error),
            // No refusal, since callers may just have revoked their own right.
            Err(_) => return Ok(Vec::new()),
        }
    }
    let mut path = mounts.to_volume(&path.0)?;
    // The path of a guard need not exist yet.
    while occasion == Occasion::Guard && services.tree.resolve(&path).is_err() && path.pop() {}
    let index = services.tree.resolve(&path)?.node.zone();
    let mut notices = Vec::from_iter(about_record_stores(services, occasion, index)?);
    // Whatever the record store, each member has its own directories above a zone.
    if matches!(occasion, Occasion::Grant | Occasion::Guard) && index == ZoneIndex(0) {
        let (rule, command) = if occasion == Occasion::Grant { ("grant", "grant") } else { ("guard", "add it") };
        let mut sites = services.tree.zone_sites()?.into_iter();
        let shared =
            sites.find(|(index, site)| site.path.starts_with(&path) && services.host.zone_members(*index).len() > 1);
        if let Some((_, site)) = shared {
            notices.push(format!(
                "this {rule} holds only on this node, because {} is in no zone. For the other members, {command} on a \
                 zone itself, such as {}",
                mounts.text(&path),
                mounts.text(&site.path)
            ));
        }
    }
    if matches!(occasion, Occasion::Share | Occasion::Join) && notices.is_empty() && services.host.has_records() {
        for above in path.ancestors().skip(1) {
            let dir = services.tree.resolve(above)?.node;
            let object = tuples::file_object(&services.tree.key(dir)?);
            if dir.zone() == ZoneIndex(0) && !tuples::on(&mut services.db.read()?, &object)?.is_empty() {
                notices.push(format!(
                    "the grants on {} apply to the zone only on this node. For the other members, grant on the zone itself",
                    mounts.text(above)
                ));
            }
        }
    }
    Ok(notices)
}

/// Only admins learn of them, since they are on files that the caller may not see.
fn other_grants(
    services: &Services,
    caller: &Caller,
    user: &str,
    path: &RawPath,
    mounts: &MountMap,
) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    if !caller.is_admin() {
        return Ok(notices);
    }
    let path = mounts.to_volume(&path.0)?;
    let subject = tuples::subject_object(&parse_grantee(user)?);
    let grants = tuples::naming(&mut services.db.read()?, &[subject])?;
    let files: Vec<_> = grants.iter().filter_map(|grant| tuples::file_key(&grant.object)).collect();
    let user = printable(user);
    for above in path.ancestors().skip(1) {
        if files.contains(&services.tree.key(services.tree.resolve(above)?.node)?) {
            notices.push(format!("{user} still has a grant on {}, which also applies below it", mounts.text(above)));
        }
    }
    let is_shared = services.host.zone_members(services.tree.resolve(&path)?.node.zone()).len() > 1;
    if is_shared && files.iter().any(|file| services.tree.zone_index(&file.zone).is_none()) {
        notices.push(format!(
            "{user} has grants on other nodes' own files. One above the zone still gives access there: check with \
             `nexus-fuse why` on each member"
        ));
    }
    Ok(notices)
}

fn about_record_stores(services: &Services, occasion: Occasion, index: ZoneIndex) -> Result<Option<String>> {
    let members = services.host.zone_members(index);
    if members.is_empty() {
        return Ok(None);
    }
    let own = Announcement::own(&*services.host, &services.db)?;
    if let Err(error) = own.publish(&*services.host, index) {
        tracing::debug!("the record store will be announced later: {error}");
    }
    let zone = services.tree.zone(index)?;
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
    // A member of an earlier release may use the same database without announcing it.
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
