//! A Raft snapshot that races with delayed AppendEntries requests.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use nexus_kernel::Command;
use tokio::time::sleep;

use super::client;
use super::content::{simulate, undisturbed};
use super::host::{ZONE, copy, open_wal};
use crate::cluster::raft::{Append, AppendReply, GroupLog, MemberId, Vote};

#[test]
fn a_snapshot_that_ends_inside_the_log_does_not_hold_back_later_entries() {
    simulate(1, undisturbed, async |zone| {
        let (leader, follower) = (zone.running(0), zone.running(1));
        zone.world.net.cut(MemberId(1), MemberId(2));
        sleep(Duration::from_millis(100)).await;
        let before = follower.group.status();
        let change = Command::SetSys { key: "missed".into(), value: Some(vec![1]) };
        client::propose(&leader, &change, false).await.unwrap().unwrap();
        let (mark, state) = leader.replica.snapshot(true).unwrap();
        client::propose(&leader, &change, false).await.unwrap().unwrap();
        sleep(Duration::from_millis(100)).await;

        let log = GroupLog::open(open_wal(&zone.world.hosts[0].disk.fork()), ZONE).unwrap();
        let last = leader.group.status().applied.unwrap();
        let entries = log.entries(before.applied.unwrap().index + 1..last.index + 1);
        let vote = Vote { term: before.term, candidate: MemberId(1), committed: true };
        let send = async |append: Append| {
            let reply = follower.group.on_replicate(stream::iter([append]).boxed()).next().await;
            assert_eq!(reply, Some(Ok(AppendReply::Matched(Some(last)))));
        };
        send(Append { vote, previous: before.applied, committed: before.applied, entries }).await;
        assert_eq!(follower.group.on_snapshot(vote, mark, copy(state)).await, Ok(vote));
        send(Append { vote, previous: Some(last), committed: Some(last), entries: Vec::new() }).await;
        sleep(Duration::from_millis(100)).await;
        assert_eq!(follower.group.status().applied, Some(last));
    });
}
