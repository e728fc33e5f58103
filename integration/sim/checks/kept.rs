//! Checks that all acknowledged text is kept somewhere, and that what is kept outside the zone is worth a user's time.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use nexus_sim_os as os;

use crate::cluster::daemon::Daemon;
use crate::cluster::faults::Fault;
use crate::cluster::files::{TEMPORARY_SUFFIX, Tree};
use crate::cluster::member::Rejection;
use crate::oracle::Oracle;
use crate::oracle::lines::lines_of;
use crate::oracle::versions::Mismatch;
use crate::run::require;
use crate::workload::{DATABASE, World};

/// `tree` has the files on which all members agree.
pub(super) fn check(world: &World, tree: &Tree) {
    let mut elsewhere: Vec<Bytes> = Vec::new();
    for (index, member) in world.cluster.members.iter().enumerate() {
        let rejections = member.rejections();
        for rejection in &rejections {
            tracing::info!("{} keeps {:?}: {}", member.name, rejection.files.keys(), rejection.list.replace('\n', " "));
            let is_real = has_reason(&world.oracle.lock(), index, rejection);
            require!(Unhealthy, is_real, "{} asks its user to resolve nothing real: {}", member.name, rejection.list);
            elsewhere.extend(rejection.files.values().cloned());
        }
        if !rejections.is_empty() {
            member.delete_rejections();
            let errors = member.run(Daemon::errors);
            require!(
                Unhealthy,
                errors.is_empty(),
                "{} stays unhealthy without its rejected changes: {errors:?}",
                member.name
            );
        }
    }
    tracing::info!("the files are {:?}", tree.keys());
    elsewhere.extend(tree.iter().filter(|(path, _)| is_conflict_copy(path)).map(|(_, bytes)| bytes.clone()));
    let oracle = world.oracle.lock();
    check_versions(&oracle, tree, &elsewhere);
    check_lines(&oracle, tree, &elsewhere);
}

fn is_conflict_copy(path: &str) -> bool {
    path.contains(".conflict-") && !path.ends_with(TEMPORARY_SUFFIX)
}

/// A rejection is real if a call of that member has failed or was cut short, if its disk had no room for changes that
/// were not synced yet, or if it concerns a file that others change too and the members were apart. So is one
/// that has a colleague's line which a save of that member has overwritten.
fn has_reason(oracle: &Oracle, member: usize, rejection: &Rejection) -> bool {
    let paths = oracle.versions.paths("");
    let own_attempts = paths.iter().flat_map(|path| oracle.versions.of(path)).map(|version| &version.attempt);
    let mut attempts = own_attempts.chain(oracle.lines.0.iter().map(|added| &added.attempt));
    let has_failed = attempts.any(|attempt| attempt.member == member && !attempt.is_acknowledged(&oracle.timeline));
    let is_contested =
        oracle.lines.0.iter().any(|added| added.attempt.member != member && rejection.list.contains(&added.path));
    let kept: BTreeSet<String> = rejection.files.values().flat_map(|bytes| lines_of(bytes)).collect();
    let mut of_colleagues = oracle.lines.0.iter().filter(|added| added.attempt.member != member);
    let has_overwritten = of_colleagues
        .any(|added| kept.contains(&added.line) && oracle.lines.is_overwritten_by(member, added, &oracle.timeline));
    let had_no_room = rejection.list.contains("no space left")
        && oracle.timeline.has_had(|fault| matches!(fault, Fault::FullDisk { host, .. } if host == member));
    has_failed || had_no_room || has_overwritten || is_contested && !oracle.timeline.is_undisturbed()
}

fn check_versions(oracle: &Oracle, tree: &Tree, elsewhere: &[Bytes]) {
    let now: Duration = os::now();
    for path in oracle.versions.paths("") {
        let is_allowed = |seen| oracle.versions.allows(&path, seen, now..=now, &oracle.timeline);
        let is_kept =
            is_allowed(tree.get(&path)) || elsewhere.iter().any(|bytes| !bytes.is_empty() && is_allowed(Some(bytes)));
        require!(Acknowledged, is_kept, "in the end, {}", Mismatch::new(&path, tree.get(&path)));
    }
}

fn check_lines(oracle: &Oracle, tree: &Tree, elsewhere: &[Bytes]) {
    let texts = elsewhere.iter().filter(|bytes| std::str::from_utf8(bytes).is_ok());
    let kept: BTreeSet<String> = texts.flat_map(|bytes| lines_of(bytes)).collect();
    for added in oracle.lines.required(&oracle.timeline) {
        let file: Vec<String> = tree.get(&added.path).into_iter().flat_map(|bytes| lines_of(bytes)).collect();
        if file.contains(&added.line) {
            continue;
        }
        require!(
            Acknowledged,
            kept.contains(&added.line),
            "{:?} is nowhere, and {} has {file:?}",
            added.line,
            added.path
        );
        let is_split = added.path == DATABASE && oracle.timeline.is_undisturbed();
        require!(Acknowledged, !is_split, "no link has failed, but the database lacks the row \"{}\"", added.line);
    }
}
