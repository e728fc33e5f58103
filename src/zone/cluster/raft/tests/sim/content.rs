//! Simulates content that travels in log entries, with the real replica store on each member's disk.
//!
//! Safety: once a write is acknowledged, its other copies survive the loss of the writer's disk together with a power cut on
//! all members. Each is a replica, or is in an entry that a restart applies. No census runs, so nothing repairs a lost copy.
//! A witness's disk never has content.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use nexus_kernel::{BlobId, Command, Error};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::host::{Host, Running, ZONE, open_replicas, open_wal};
use super::{FAULT_PERIOD, World, client, member, setting};
use crate::cluster::raft::engine::tests::seeded;
use crate::cluster::raft::inline::{CONTENT_SEQ, InlineContent, InlinePart, InlineSink};
use crate::cluster::raft::{Batch, GroupLog, MemberId, Payload, Role};

const WRITE_BYTES: u64 = 200;

#[derive(Clone, Copy, Debug)]
struct Write {
    by: MemberId,
    number: u64,
}

impl Write {
    /// All simulated members have the writer id 0.
    fn part(self) -> InlinePart {
        let mut random = Rng::with_seed(self.number);
        let bytes: Bytes = (0..WRITE_BYTES).map(|_| random.u8(..)).collect();
        InlinePart::new(BlobId::new(0, self.by.0 * 1000 + self.number / 30), self.number * WRITE_BYTES, bytes)
    }
}

/// A simulated zone, and the writes that it has acknowledged.
pub(super) struct Zone {
    pub(super) world: World,
    /// The copies besides the writer's.
    copies: u64,
    voters: u64,
    written: u64,
    acknowledged: Arc<Mutex<Vec<Write>>>,
}

impl Zone {
    async fn new(mut world: World) -> Zone {
        world.found().await;
        let voters = world.hosts.len() as u64;
        // Lost messages may have left a member without its vote.
        let membership = world.running().next().unwrap().group.status().membership;
        let most = membership.voters.iter().map(|voters| voters.len() as u64 / 2).min().unwrap();
        let copies = world.random.u64(1..=2).min(most);
        Zone { world, copies, voters, written: 0, acknowledged: Arc::default() }
    }

    /// Returns a write whose holders are the members after its writer. It never gives up its content, as if its writer did
    /// not learn of a witness.
    fn write(&mut self, running: Arc<Running>) -> impl Future<Output = ()> + use<> {
        self.written += 1;
        let write = Write { by: running.replica.me(), number: self.written };
        let holders = (0..self.copies).map(|step| MemberId((write.by.0 + step) % self.voters + 1)).collect();
        let content = InlineContent { holders, parts: vec![write.part()] }.encode().unwrap();
        let acknowledged = self.acknowledged.clone();
        async move {
            let command = Command::SetSys { key: "written".into(), value: Some(write.number.to_be_bytes().to_vec()) };
            let result = client::propose_with(&running, &command, Some(content), false).await;
            if result == Some(Ok(())) && running.alive.load(Ordering::SeqCst) {
                acknowledged.lock().push(write);
            }
        }
    }

    /// Lets a random member write, or do one of the things that a node does in the background.
    async fn step(&mut self) {
        let place = self.world.random.u64(..self.voters) as usize;
        if let Some(running) = self.world.hosts[place].running.clone() {
            match self.world.random.u64(..10) {
                0 => running.replica.checkpoint().unwrap(),
                1 => running.inline.store_unconfirmed(u64::MAX).unwrap(),
                2 | 3 => running.group.compact().await,
                _ => drop(tokio::spawn(self.write(running))),
            }
        }
        sleep(Duration::from_millis(self.world.random.u64(..15))).await;
    }

    /// Has the leader add a witness, or go on with that.
    async fn add_witness(&mut self) {
        let id = MemberId(self.voters + 1);
        if self.world.hosts.len() as u64 == self.voters {
            self.world.hosts.push(Host::new(id, true));
            self.world.start(self.voters as usize).await;
        }
        for leader in self.world.running().filter(|running| running.group.status().role == Role::Leader) {
            tokio::spawn(leader.group.add(id, member(id, true)));
        }
    }

    /// Counts the copies of each acknowledged write that a power cut would leave on members other than its writer.
    fn surviving_copies(&mut self) -> Vec<u64> {
        let writes = self.acknowledged.lock().clone();
        let parts: Vec<InlinePart> = writes.iter().map(|write| write.part()).collect();
        let mut counts = vec![0; writes.len()];
        for host in &self.world.hosts {
            let disk = host.disk.power_cut(self.world.random.u64(..));
            let first = if host.is_witness { 0 } else { host.checkpointed_entries() };
            let mut logged: BTreeSet<Vec<u8>> = BTreeSet::new();
            for entry in GroupLog::open(open_wal(&disk), ZONE).unwrap().entries(first..u64::MAX) {
                let Payload::Proposals(bytes) = entry.payload else { continue };
                for content in InlineContent::of(&Batch::decode(&bytes).unwrap()) {
                    logged.extend(content.unwrap().parts.into_iter().map(|part| part.bytes.to_vec()));
                }
            }
            assert!(!host.is_witness || logged.is_empty(), "a witness has content");
            let replicas = open_replicas(&disk);
            for ((write, InlinePart { slice, bytes }), count) in writes.iter().zip(&parts).zip(&mut counts) {
                let mut read = vec![0; bytes.len()];
                let is_stored = replicas.read(slice.blob, slice.blob_offset, &mut read).unwrap() && read == bytes[..];
                if write.by != host.id && (is_stored || logged.contains(&bytes[..])) {
                    *count += 1;
                }
            }
        }
        counts
    }

    fn check(&mut self) {
        self.world.check();
        let counts = self.surviving_copies();
        for (write, count) in self.acknowledged.lock().iter().zip(counts) {
            assert!(count >= self.copies, "{write:?} has {count} other copies, and needs {}", self.copies);
        }
    }

    /// Waits until all members have applied the same entries, and leaves no content to their logs.
    async fn checkpoint_all(&mut self) {
        self.world.heal_and_converge().await;
        for running in self.world.running() {
            running.replica.checkpoint().unwrap();
        }
    }

    pub(super) fn running(&self, place: usize) -> Arc<Running> {
        self.world.hosts[place].running.clone().unwrap()
    }
}

pub(super) fn simulate<T>(seed: u64, configure: fn(&mut World), test: impl AsyncFnOnce(Zone) -> T) -> T {
    println!("NEXUS_SIM_SEED={seed} NEXUS_SIM_COUNT=1");
    seeded::seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut world = World::new(seed, false);
        configure(&mut world);
        test(Zone::new(world).await).await
    })
}

fn frequent_snapshots(world: &mut World) {
    world.config.snapshot_entries = 10 + world.random.u64(..60);
}

/// No lost message, no election and no Raft snapshot.
pub(super) fn undisturbed(world: &mut World) {
    Arc::get_mut(&mut world.net).unwrap().loss = u64::MAX;
    world.config.election = Duration::from_secs(5);
    world.config.snapshot_entries = 1 << 20;
}

#[test]
fn acknowledged_content_survives_power_cuts_and_the_loss_of_its_writer() {
    let first = setting("NEXUS_SIM_SEED", 1);
    let count = setting("NEXUS_SIM_COUNT", if std::env::var_os("NEXUS_TEST_FULL").is_some() { 300 } else { 12 });
    let mut writes = 0;
    for seed in first..first + count {
        writes += simulate(seed, frequent_snapshots, async |mut zone| {
            let gets_witness = seed.is_multiple_of(4);
            while zone.world.common.began.elapsed() < FAULT_PERIOD {
                if gets_witness && zone.world.common.began.elapsed() > FAULT_PERIOD / 4 {
                    zone.add_witness().await;
                }
                for _ in 0..zone.world.random.u64(3..40) {
                    zone.step().await;
                }
                zone.check();
                zone.world.inject_fault().await;
            }
            // A witness that leads would have to hand over, which is the node's job.
            if !gets_witness {
                zone.checkpoint_all().await;
            }
            zone.check();
            zone.acknowledged.lock().len()
        });
    }
    println!("{count} seeds: {writes} acknowledged writes");
    assert!(writes > 0);
}

#[test]
fn only_the_holders_store_content_while_all_members_are_up() {
    simulate(1, undisturbed, async |mut zone| {
        for place in 0..3 {
            zone.write(zone.running(place)).await;
        }
        zone.checkpoint_all().await;
        assert_eq!(zone.surviving_copies(), [zone.copies; 3]);
    });
}

#[test]
fn a_witness_gets_no_earlier_content_and_the_leader_admits_no_more() {
    simulate(1, undisturbed, async |mut zone| {
        zone.write(zone.running(0)).await;
        for _ in 0..5 {
            zone.add_witness().await;
            sleep(Duration::from_secs(1)).await;
        }
        assert!(zone.running(zone.voters as usize).replica.applied() > 0);
        assert!(timeout(Duration::from_secs(1), zone.write(zone.running(0))).await.is_err());
        zone.check();
    });
}

/// Returns a batch of member 1 that has only content.
fn batch_with(part: InlinePart, holder: MemberId) -> Batch {
    let content = InlineContent { holders: vec![holder], parts: vec![part] }.encode().unwrap();
    Batch { member: MemberId(1), session: 1, floor: 1, commands: vec![(CONTENT_SEQ, content)] }
}

/// Hands a member the content of an entry of member 1, with itself as the holder.
fn receive(running: &Running, part: InlinePart) {
    let batch = batch_with(part, running.replica.me());
    running.inline.receive(0, &batch, &running.replica.applied_state().membership);
}

#[test]
fn a_full_disk_postpones_the_checkpoint_and_the_content_stays_readable() {
    simulate(1, undisturbed, async |mut zone| {
        zone.checkpoint_all().await;
        let holder = zone.running(1);
        zone.write(holder.clone()).await;
        let disk = &zone.world.hosts[1].disk;
        let write = Write { by: MemberId(1), number: 99 };
        let InlinePart { slice, bytes } = write.part();
        disk.set_capacity(Some(disk.used_bytes()));
        receive(&holder, write.part());
        assert_eq!(holder.replica.checkpoint(), Err(Error::NoSpace));
        let mut read = vec![0; bytes.len()];
        holder.inline.read(slice.blob, slice.blob_offset, &mut read);
        assert_eq!(read, bytes);

        disk.set_capacity(None);
        holder.replica.checkpoint().unwrap();
        assert!(open_replicas(&disk.power_cut(1)).read(slice.blob, slice.blob_offset, &mut read).unwrap());
    });
}

#[test]
fn an_io_error_during_apply_loses_no_copy() {
    simulate(1, undisturbed, async |mut zone| {
        zone.checkpoint_all().await;
        let holder = zone.running(1);
        let disk = &zone.world.hosts[1].disk;
        let part = Write { by: MemberId(1), number: 0 }.part();
        let blob = part.slice.blob;
        disk.fail_once_after(0, Error::Io("too many open files".into()));
        receive(&holder, part);
        holder.inline.persist(0).unwrap();
        assert_eq!(open_replicas(&disk.power_cut(1)).ranges(ZONE, blob).unwrap().bytes(), WRITE_BYTES);
    });
}

#[test]
fn damaged_content_and_that_of_another_writer_are_refused_and_counted() {
    simulate(1, undisturbed, async |mut zone| {
        zone.checkpoint_all().await;
        let holder = zone.running(1);
        let part = |writer, offset| InlinePart::new(BlobId::new(writer, 1), offset, Bytes::from_static(b"text"));
        receive(&holder, InlinePart { bytes: Bytes::from_static(b"test"), ..part(0, 0) });
        receive(&holder, part(0, u64::MAX));
        receive(&holder, part(5, 0));
        assert_eq!(holder.inline.losses(), 3);
        assert!(open_replicas(&zone.world.hosts[1].disk).blobs(ZONE).is_empty());
    });
}
