//! Tests of a member that stops or crashes while it replays the intent journal of an earlier process.

use super::*;
use crate::cluster::raft::delegation::{DelegationRecord, Journal};

const HOLDER: MemberId = MemberId(2);

/// A store that has all content.
struct Content;

impl ContentSync for Content {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, _piece: &BlobSlice) -> Result<bool> {
        Ok(true)
    }
}

/// A zone whose member [`HOLDER`] has stopped in session 1, with a delegation under which no round has committed.
struct Stopped {
    leader: RaftZone,
    other: RaftZone,
    cluster: Cluster,
    log: MemoryLog,
    /// An empty file.
    file: Ino,
}

impl Stopped {
    fn new() -> Stopped {
        let cluster = Cluster::new();
        let leader = cluster.found(1);
        let log = MemoryLog::default();
        let process =
            Process { session: 1, log: log.clone(), content: Arc::new(Content), listener: Arc::new(NoopListener) };
        let holder = cluster.start_process(HOLDER.0, process);
        while !cluster.runtime.block_on(leader.group().add(HOLDER, member(HOLDER.0))).unwrap() {}
        let other = cluster.join(&leader, 3);
        super::delegation::announce_versions(&leader);
        let file = create(&leader, "file").unwrap();
        let mut record = DelegationRecord { session: 1, began: 0, round: 0, scope: Default::default() };
        record.scope.everything = true;
        let value = Some(record.encode().unwrap());
        holder.propose(&Command::CompareSys { key: holder_key(HOLDER), expect: None, value }).unwrap();
        holder.close().unwrap();
        Stopped { leader, other, cluster, log, file }
    }

    fn append(&self, len: u64, blob: BlobId) -> Command {
        let pieces = [BlobSlice { len, blob, blob_offset: 0, crc: 1 }].into_iter().collect();
        Command::Append { ino: self.file, pieces, store: StoreId(0), kill_privileges: false, now: self.leader.now() }
    }

    /// Starts a process of the holder on a copy of `journal`. It is cut off.
    fn start(&self, session: u64, journal: &JournalDir, listener: Arc<dyn Listener>) -> (RaftZone, JournalDir) {
        let copy = tempfile::tempdir().unwrap();
        for entry in std::fs::read_dir(journal).unwrap() {
            let entry = entry.unwrap();
            std::fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        self.cluster.net.cut_of(HOLDER).store(true, Ordering::SeqCst);
        *self.cluster.folder.lock() = Some(copy.path().to_owned());
        let process = Process { session, log: self.log.clone(), content: Arc::new(Content), listener };
        (self.cluster.start_process(HOLDER.0, process), copy)
    }
}

type JournalDir = tempfile::TempDir;

/// Writes the intent journal of session 1, with rounds that count from 1.
fn journal_of(rounds: &[&[Command]]) -> JournalDir {
    let dir = tempfile::tempdir().unwrap();
    let mut journal = Journal::open(dir.path(), 1).unwrap();
    for (round, commands) in (1..).zip(rounds) {
        journal.begin(round);
        for command in *commands {
            journal.add(&command.encode().unwrap()).unwrap();
        }
    }
    dir
}

#[test]
fn a_shutdown_during_the_replay_ends_the_worker_and_keeps_the_journal() {
    let zone = Stopped::new();
    let journal = journal_of(&[&[zone.append(1, BlobId(1))]]);
    let (holder, dir) = zone.start(2, &journal, Arc::new(NoopListener));
    // The worker holds the proposal queue for as long as it runs.
    let proposals = Arc::downgrade(&holder.proposals);
    holder.close().unwrap();
    drop(holder);
    wait_until("the worker has exited", Duration::from_secs(10), || Ok(proposals.strong_count() == 0)).unwrap();
    assert_eq!(Journal::read_rounds(dir.path()).unwrap().len(), 1);
    [&zone.leader, &zone.other].iter().for_each(|zone| zone.close().unwrap());
}
