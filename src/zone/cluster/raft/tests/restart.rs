//! Tests of a member that stops or crashes while it replays the intent journal of an earlier process.

use super::revocation::Kept;
use super::*;
use crate::cluster::raft::delegation::{DelegationRecord, Journal};

const HOLDER: MemberId = MemberId(2);

/// A store that has all content, except that of [`LOST_BLOB`].
struct Content;

const LOST_BLOB: BlobId = BlobId(99);

impl ContentSync for Content {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, piece: &BlobSlice) -> Result<bool> {
        Ok(piece.blob != LOST_BLOB)
    }
}

/// Cuts a member off as soon as an append of its process has committed.
struct CutAfterAppend(Arc<AtomicBool>);

impl Listener for CutAfterAppend {
    fn applied(&self, change: &Change<'_>) {
        if change.ours && matches!(change.command, Command::Append { .. }) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    fn replaced(&self) {}
}

/// A zone whose member [`HOLDER`] has stopped in session 1, with a delegation under which no round has committed.
struct Stopped {
    leader: RaftZone,
    other: RaftZone,
    cluster: Cluster,
    log: MemoryLog,
    record: DelegationRecord,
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
        Stopped { leader, other, cluster, log, record, file }
    }

    fn append(&self, len: u64, blob: BlobId) -> Command {
        let pieces = [BlobSlice { len, blob, blob_offset: 0, crc: 1 }].into_iter().collect();
        Command::Append { ino: self.file, pieces, store: StoreId(0), kill_privileges: false, now: self.leader.now() }
    }

    /// Starts a process of the holder on a copy of `journal`. It is cut off until [`Stopped::connect`].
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

    fn connect(&self) {
        self.cluster.net.cut_of(HOLDER).store(false, Ordering::SeqCst);
    }

    /// Replays `journal` in a process that crashes after its first round, and then in another. Returns the size of the
    /// file, and the commands that the second process keeps as rejected.
    fn replay_twice(self, journal: &JournalDir) -> (u64, Vec<Command>) {
        let cut = self.cluster.net.cut_of(HOLDER);
        let (crashing, _dir) = self.start(2, journal, Arc::new(CutAfterAppend(cut.clone())));
        self.connect();
        wait_until("the first round is replayed", Duration::from_secs(30), || Ok(cut.load(Ordering::SeqCst))).unwrap();
        crashing.close().unwrap();

        let (holder, _dir) = self.start(3, journal, Arc::new(NoopListener));
        let kept = Arc::new(Kept::default());
        assert!(holder.replica().rejected.set(kept.clone()).is_ok());
        self.connect();
        wait_until("the journal is replayed", Duration::from_secs(30), || {
            Ok(holder.release_inherited_delegation().is_ok())
        })
        .unwrap();
        self.leader.read_barrier(ReadSet::Anything).unwrap();
        let size = self.leader.inode(self.file).unwrap().unwrap().size;
        [&self.leader, &holder, &self.other].iter().for_each(|zone| zone.close().unwrap());
        (size, kept.0.lock().clone())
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

#[test]
fn a_revoked_append_commits_once_if_its_replay_crashes() {
    let zone = Stopped::new();
    let expect = Some(zone.record.encode().unwrap());
    zone.leader.propose(&Command::CompareSys { key: holder_key(HOLDER), expect, value: None }).unwrap();
    let appends = vec![zone.append(1, BlobId(1))];
    let journal = journal_of(&[&appends]);
    assert_eq!(zone.replay_twice(&journal), (1, appends));
}

#[test]
fn a_replay_that_crashes_between_two_rounds_continues_with_the_second() {
    let zone = Stopped::new();
    let journal = journal_of(&[&[zone.append(1, BlobId(1))], &[zone.append(100, BlobId(3))]]);
    assert_eq!(zone.replay_twice(&journal), (101, Vec::new()));
}

#[test]
fn no_round_follows_a_truncated_one_if_the_replay_crashes() {
    let zone = Stopped::new();
    let first = [zone.append(1, BlobId(1)), zone.append(10, BlobId(2))];
    let journal = journal_of(&[&first, &[zone.append(100, BlobId(3))]]);
    let file = std::fs::File::options().write(true).open(journal.path().join("answered.1")).unwrap();
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    assert_eq!(zone.replay_twice(&journal), (1, Vec::new()));
}

#[test]
fn no_round_follows_one_with_lost_content_if_the_replay_crashes() {
    let zone = Stopped::new();
    let first = [zone.append(1, BlobId(1)), zone.append(10, LOST_BLOB)];
    let journal = journal_of(&[&first, &[zone.append(100, BlobId(3))]]);
    assert_eq!(zone.replay_twice(&journal), (1, Vec::new()));
}
