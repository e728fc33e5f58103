//! Whether a member can go now: the zone must go on without it, and no content may go with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nexus_kernel::{Error, Result};

use super::joined::JoinedZone;
use super::recopy::live;
use crate::cluster::raft::{Member, MemberId};
use crate::cluster::replica_store::MirrorStore;

/// How long a member has to show that it lives.
const ANSWER: Duration = Duration::from_secs(3);

/// Refuses that a zone is left to witnesses alone.
pub fn leaves_files(joined: &JoinedZone, member: MemberId) -> Result<()> {
    let membership = joined.zone().group().status().membership;
    let is_keeper = |id: &MemberId| membership.members.get(id).is_some_and(|about| !about.witness);
    match !is_keeper(&member) || membership.members.keys().any(|id| *id != member && is_keeper(id)) {
        true => Ok(()),
        false => Err(Error::Unavailable(
            "only witnesses would be left, which have none of the files: have another member join first, or remove the \
             witnesses, or destroy the zone"
                .into(),
        )),
    }
}

/// Refuses unless most of those who would be left answer. A change of members that has begun needs them, and can't be
/// taken back: the zone would stand still.
pub async fn leaves_majority(joined: &JoinedZone, member: MemberId) -> Result<()> {
    let membership = joined.zone().group().status().membership;
    let votes = |id: &MemberId| membership.voters.iter().any(|voters| voters.contains(id));
    let left: BTreeMap<_, _> = membership.members.iter().filter(|(id, _)| **id != member && votes(id)).collect();
    match silent(joined, &left, left.len() / 2 + 1).await {
        Some(names) if votes(&member) => Err(Error::Unavailable(format!(
            "those who would be left have no majority, as there is no answer from {names}: wait until there is, or \
             remove first who is gone for good (`nexus-fuse zone remove-member`)"
        ))),
        _ => Ok(()),
    }
}

/// Refuses where this node may have the last copy of what another member has written. To be called by no task.
pub fn leaves_copies(joined: &JoinedZone, mirror: &MirrorStore) -> Result<()> {
    let members = joined.zone().group().status().membership.members;
    let others = || members.iter().filter(|(id, _)| **id != joined.member());
    let answering = |writer: u32| {
        let its: BTreeMap<_, _> = others().filter(|(_, about)| about.writer == writer).collect();
        joined.block_on(silent(joined, &its, 1))
    };
    let mut asked = BTreeSet::new();
    for (blob, _) in mirror.blobs(joined.index()) {
        let writer = blob.origin().0;
        if asked.contains(&writer) {
            continue;
        }
        let kept = mirror.ranges(joined.index(), blob)?;
        if live(&**joined.zone(), blob)?.iter().all(|range| kept.missing(range.0, range.1) == [range]) {
            continue;
        }
        let todo = match answering(writer) {
            None => {
                asked.insert(writer);
                continue;
            }
            Some(name) if name.is_empty() => {
                "a former member has written: the leader takes that over within a minute, as `nexus-fuse zone status` \
                 there tells"
                    .to_owned()
            }
            Some(name) => format!(
                "{name} has written, which does not answer: wait until it does, or remove it first if it is gone for good \
                 (`nexus-fuse zone remove-member`)"
            ),
        };
        return Err(Error::Unavailable(format!("this node may have the last copy of what {todo}")));
    }
    Ok(())
}

/// The names of those that do not answer, unless `enough` do.
async fn silent(joined: &JoinedZone, members: &BTreeMap<&MemberId, &Member>, enough: usize) -> Option<String> {
    let until = Instant::now() + ANSWER;
    let ask = async |id: MemberId, about: &Member| {
        (id == joined.member() || joined.links().lives(id, about, until).await, about.name.clone())
    };
    let mut answers: FuturesUnordered<_> = members.iter().map(|(id, about)| ask(**id, about)).collect();
    let (mut heard, mut names) = (0, Vec::new());
    while heard < enough {
        match answers.next().await {
            Some((true, _)) => heard += 1,
            Some((false, name)) => names.push(name),
            None => return Some(names.join(", ")),
        }
    }
    None
}
