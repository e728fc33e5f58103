//! Says what else a command that takes access away ends, what it leaves behind, and why access may remain.

use std::collections::BTreeSet;

use nexus_kernel::util::text::printable;
use nexus_rebac::{Tuple, User};

use crate::agents::store as agents;
use crate::api::jobs::JobState;
use crate::api::{Level, Request};
use crate::auth::{derived_tokens, oidc_groups, tokens, users};
use crate::db::Sql;
use crate::error::Result;
use crate::hooks::{self, Handler};
use crate::host::MountMap;
use crate::principal::{Principal, checked_name};
use crate::rebac::{restored, tuples};
use crate::tasks::Identity;
use crate::tree::Tree;
use crate::{scheduler, search, triggers};

/// The most queued jobs that a notice names.
const MAX_JOBS: u64 = 20;

/// Names the tokens that end with `parents`, because they were made with them.
pub(super) fn derived_tokens(sql: &mut Sql<'_>, parents: &[String]) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    for id in derived_tokens::of(sql, parents)?.iter().filter(|id| !parents.contains(id)) {
        if let Some(token) = tokens::with_id(sql, id)? {
            notices.push(format!("token {id} of {} has ended with the token that made it", token.info.principal));
        }
    }
    Ok(notices)
}

/// Names what ends with a user, and what stays. Rules that stop running are not among them: a review shows those.
pub(super) fn removal(sql: &mut Sql<'_>, name: &str) -> Result<Vec<String>> {
    let user = users::require(sql, name)?;
    let principal = Principal::User(user.info.name.clone());
    let identity = Identity { name: principal.to_string(), id: user.id };
    let family = agents::family(sql, &principal)?;
    let mut notices = Vec::new();
    let mut own_tokens = Vec::new();
    for member in &family {
        own_tokens.extend(tokens::ids_of(sql, member)?);
        if *member != principal {
            notices.push(format!("{member} has ended with its owner"));
        }
    }
    notices.extend(derived_tokens(sql, &own_tokens)?);
    for hook in hooks::store::all(sql)? {
        let is_kept = user.info.level == Level::Admin || hook.is_left_by_admin;
        if hook.added_by == identity && is_kept && matches!(hook.handler, Handler::Rule(_)) {
            notices.push(format!("hook {} of {principal} stays in force", hook.name));
        } else if hook.added_by == identity {
            notices.push(format!("hook {} of {principal} remains", hook.name));
        } else if hook.principals.contains(&identity.name) {
            notices.push(format!("hook {} names {principal}, and will apply to a new user of that name", hook.name));
        }
    }
    for trigger in triggers::store::all(sql)?.iter().filter(|trigger| trigger.belongs_to(Some(&identity))) {
        notices.push(format!("trigger {} of {principal} remains", trigger.name));
    }
    if search::has_index_of(sql, &identity)? {
        notices.push(format!("the search indexes of {principal} remain: see `nexus-fuse index ls`"));
    }
    for state in [JobState::Running, JobState::Queued] {
        let jobs = scheduler::store::list(sql, Some(&identity), Some(state), u64::MAX, MAX_JOBS + 1)?;
        let mut numbers = Vec::from_iter(jobs.iter().take(MAX_JOBS as usize).map(|job| job.id.to_string()));
        if jobs.len() > numbers.len() {
            numbers.push("and more".into());
        }
        if !numbers.is_empty() {
            notices.push(format!("these {state} jobs of {principal} will fail: {}", numbers.join(", ")));
        }
    }
    Ok(notices)
}

/// Returns the tuples that reach a user through groups or as one of all users.
fn indirect_tuples(sql: &mut Sql<'_>, user: &str) -> Result<Vec<Tuple>> {
    let own = format!("user:{user}");
    let mut subjects = vec![own.clone(), "user:*".to_owned()];
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    while !subjects.is_empty() {
        let next = tuples::naming(sql, &std::mem::take(&mut subjects))?;
        for tuple in next {
            if tuple.object.kind == "group" && seen.insert(tuple.object.to_string()) {
                subjects.push(tuple.object.to_string());
            }
            if tuples::subject_object(&tuple.user) != own {
                found.push(tuple);
            }
        }
    }
    Ok(found)
}

/// The provider whose tokens decide whether a user is in a group, if any.
fn mapping_provider(sql: &mut Sql<'_>, user: &str, group: &str) -> Result<Option<String>> {
    let Some(identity) = users::named(sql, user)?.and_then(|user| user.info.oidc) else { return Ok(None) };
    let is_mapped = oidc_groups::load(sql, &identity.provider)?.groups.values().any(|mapped| mapped == group);
    Ok(is_mapped.then_some(identity.provider))
}

/// Says why a change that has been made may not keep somebody out. Only for admins.
pub(super) fn remaining_access(
    sql: &mut Sql<'_>,
    tree: &Tree,
    change: &Request,
    mounts: &MountMap,
) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    match change {
        Request::RemoveMembers { group, members } => {
            let group = checked_name("group", group)?;
            for member in members.iter().filter_map(|member| checked_name("user", member).ok()) {
                if let Some(provider) = mapping_provider(sql, member, group)? {
                    notices.push(format!(
                        "this will not last: {provider} decides who is in {group}, and its next token that says so makes \
                         {member} a member again. Change that at the provider, or see `nexus-fuse oidc groups {provider}`"
                    ));
                }
                for tuple in indirect_tuples(sql, member)? {
                    if tuple.object.kind == "group" && tuple.object.id == group {
                        let inner = tuples::subject_object(&tuple.user);
                        notices.push(format!("{member} is still in {group}, through {inner}"));
                    }
                }
            }
        }
        Request::RemoveGroup { group } => {
            let group = checked_name("group", group)?;
            for provider in oidc_groups::providers_of(sql, group)? {
                notices.push(format!(
                    "{provider} still maps its users to {group}, so a new group of that name gets them: see `nexus-fuse \
                     oidc groups {provider}`"
                ));
            }
        }
        Request::Revoke { user, path, .. } => {
            let Ok(user) = checked_name("user", user) else { return Ok(notices) };
            let indirect = indirect_tuples(sql, user)?;
            for above in mounts.to_volume(&path.0)?.ancestors() {
                let object = tuples::file_object(&tree.key(tree.resolve(above)?.node)?);
                for tuple in indirect.iter().filter(|tuple| tuple.object == object) {
                    let provider = match &tuple.user {
                        User::Userset(group, _) => mapping_provider(sql, user, &group.id)?,
                        _ => None,
                    };
                    notices.push(format!(
                        "{user} is still {} of {}, through {}{}",
                        tuple.relation,
                        mounts.text(above),
                        tuples::subject_object(&tuple.user),
                        provider.map(|name| format!(", whose members {name} decides")).unwrap_or_default()
                    ));
                }
            }
        }
        _ => {}
    }
    Ok(notices)
}

/// Names the logins that a user has besides API tokens.
pub(super) fn other_logins(sql: &mut Sql<'_>, principal: &str) -> Result<Vec<String>> {
    let Ok(Principal::User(name)) = Principal::parse(principal) else { return Ok(Vec::new()) };
    let Some(user) = users::named(sql, &name)? else { return Ok(Vec::new()) };
    let by_provider = user.info.oidc.map(|identity| format!("{name} can still log in through {}", identity.provider));
    let by_uid = user.info.uid.map(|uid| format!("{name} can still log in as Unix user {uid}"));
    Ok(by_provider.into_iter().chain(by_uid).collect())
}

/// Names the users of a provider who need none of its tokens to get in.
pub(super) fn provider_removal(sql: &mut Sql<'_>, provider: &str) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    for user in users::all(sql)? {
        if user.info.oidc.is_none_or(|identity| identity.provider != provider) {
            continue;
        }
        for member in agents::family(sql, &Principal::User(user.info.name.clone()))? {
            for id in tokens::ids_of(sql, &member)? {
                notices.push(format!("token {id} of {member} does not depend on {provider}, and is not revoked"));
            }
        }
    }
    Ok(notices)
}

/// Names the grants that restores have brought back after a revision, on the files that `may_see` accepts.
pub(super) fn restored_grants(
    sql: &mut Sql<'_>,
    tree: &Tree,
    after_revision: u64,
    may_see: &dyn Fn(nexus_kernel::FileId) -> bool,
    mounts: &MountMap,
) -> Result<Vec<String>> {
    let mut notices = BTreeSet::new();
    for key in restored::since(sql, after_revision)? {
        let Some(file) = tree.candidates(&key).pop().filter(|file| may_see(*file)) else { continue };
        // It may have been deleted again.
        let Ok(path) = tree.path(file) else { continue };
        for tuple in tuples::on(sql, &tuples::file_object(&key))? {
            let grantee = tuples::subject_object(&tuple.user);
            let (grantee, path) = (printable(&grantee), mounts.text(&path));
            notices.insert(format!("the grant of {} on {path} to {grantee} is back", tuple.relation));
        }
    }
    Ok(Vec::from_iter(notices))
}
