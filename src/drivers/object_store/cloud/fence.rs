//! Ownership and fencing of a prefix.
//!
//! The claim object `NEXUS` names the volume and the daemon that owns the prefix, with an epoch that each open
//! increments by a conditional put. Another volume's prefix is therefore rejected before anything is written. Of two
//! copies of a data directory, only the one opened last can store or delete: the other detects the takeover before it
//! deletes anything or treats an upload as stored. Its uploads that are already in flight may still arrive, as garbage.
//!
//! A file in the data directory records the previous claim and the one about to be written, so an open that was
//! interrupted between the two writes can be resumed.
//!
//! A claim object that has been lost is put back if the other objects prove that the prefix is still this owner's.
//!
//! Without fencing, for services that lack conditional puts, the object is compared first and then replaced. A daemon
//! still notices a takeover at its next check, but two that open at the same moment can both write until then. The
//! object records this choice in an extra line, so it also holds for later mounts and for a restored volume.

mod takeover;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_kernel::error::{Error, Result};
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutOptions, UpdateVersion};
use parking_lot::Mutex;

use self::takeover::Takeover;
use super::adapter::Fencing;
use super::failure::is_full;
use super::versioning::Age;
use super::{CloudStore, Provider, Remote, StoreUrl};
use crate::object_store::Predecessor;

/// First line of the object and of the file.
const TITLE: &str = "nexus volume in an object store, format 1";
/// Last line of the object if fencing is off.
const UNFENCED: &str = "fencing off";
/// A wildcard epoch that matches the volume's latest claim. Real epochs start at 1.
const ANY_EPOCH: u64 = 0;
/// The largest claim object that is read.
const MAX_BYTES: u64 = 4096;
/// If a check takes at least this long, content uploads run concurrently with the next checks instead of after them.
const SLOW_CHECK: Duration = Duration::from_millis(10);
/// How long a passed check allows that. It is less than a request can be in flight anyway.
const FRESH: Duration = Duration::from_secs(2);

/// The identity under which a daemon claims a prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claimant {
    /// The volume's id, as text.
    pub volume: String,
    /// A random token that is unique to this daemon.
    pub word: String,
    /// The file in the data directory that records claims.
    pub file: PathBuf,
}

/// An extra check before a prefix is claimed again by its last owner. [`Error::Corrupt`] rejects the claim. It may
/// block.
pub type Precondition = Arc<dyn Fn() -> Result<()> + Send + Sync>;

/// Decides from the objects in a store without a claim whether the claimant was its last owner. It may block.
pub(super) type Proof = Arc<dyn Fn(CloudStore) -> Result<bool> + Send + Sync>;

/// One daemon's claim on a prefix.
#[derive(Clone)]
pub(crate) struct Fence {
    claimant: Claimant,
    precondition: Option<Precondition>,
    proof: Option<Proof>,
    /// The precondition's rejection, after which it is not called again.
    unmet: Arc<OnceLock<String>>,
    claimed: Arc<Mutex<Option<Mark>>>,
    /// Held while a deferred claim is made, so that concurrent writes claim only once.
    claiming: Arc<tokio::sync::Mutex<()>>,
    /// The start time of the latest check, if it passed and took at least [`SLOW_CHECK`].
    passed: Arc<Mutex<Option<Instant>>>,
}

/// The content of a claim.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Mark {
    volume: String,
    epoch: u64,
    word: String,
}

/// The local record of claims: the previous one, and the one that was to replace it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct ClaimRecord {
    before: Option<Mark>,
    now: Option<Mark>,
}

/// The object as it was read.
struct Claim {
    mark: Mark,
    version: UpdateVersion,
    fencing: Fencing,
    takeover: Option<Takeover>,
}

impl CloudStore {
    /// Chooses whether the store relies on conditional writes, in place of what its claim records. Only services that
    /// speak S3 can lack them, so the choice has no effect on other stores.
    pub fn with_fencing(self, is_on: bool) -> CloudStore {
        if self.remote.name.parse().is_ok_and(|url: StoreUrl| url.provider == Provider::S3) {
            self.remote.counters.fencing.get_or_init(|| if is_on { Fencing::On } else { Fencing::Off });
        }
        self
    }

    /// Lets the store put back a lost claim if `proof` holds for [`CloudStore::ignoring_claim`].
    pub fn with_proof(mut self, proof: impl Fn(CloudStore) -> Result<bool> + Send + Sync + 'static) -> CloudStore {
        self.proof = Some(Arc::new(proof));
        self
    }

    /// Returns a read-only client that lists the store even if it has no claim. It works as long as this one exists.
    pub fn ignoring_claim(&self) -> CloudStore {
        CloudStore::on(self.handle.clone(), self.remote.ignoring_claim())
    }

    /// Whether the store relies on conditional writes, as far as that is known yet.
    pub fn is_fenced(&self) -> bool {
        self.remote.fencing() == Fencing::On
    }
}

/// A claim that all members of a zone hold together. Its token is in the zone's state, so there is no local record.
impl CloudStore {
    /// Makes the store writable for as long as the claim names `owner` and `token`. Sends no request.
    pub fn with_shared_claim(mut self, owner: &str, token: &str) -> CloudStore {
        let claimant = Claimant { volume: owner.to_owned(), word: token.to_owned(), file: PathBuf::new() };
        let fence = Fence::new(claimant, None);
        *fence.claimed.lock() = Some(Mark { volume: owner.to_owned(), epoch: 1, word: token.to_owned() });
        self.fence = Some(fence);
        self
    }

    /// Returns whether the prefix has that claim, after writing it if `predecessor` describes what is there.
    pub fn take_shared_claim(&self, predecessor: Predecessor) -> Result<bool> {
        self.replace_shared_claim(predecessor, None)
    }

    fn replace_shared_claim(&self, predecessor: Predecessor, mut takeover: Option<Takeover>) -> Result<bool> {
        let ours = self.fence.as_ref().and_then(|fence| fence.claimed.lock().clone()).ok_or(Error::ReadOnly)?;
        let remote = self.opening();
        self.run(async move {
            let mode = match read_version(&remote).await? {
                None if predecessor == Predecessor::Nobody => PutMode::Create,
                None => {
                    return Err(Error::Unavailable(format!(
                        "{} lacks the object NEXUS: it is another bucket, or it was emptied",
                        remote.name
                    )));
                }
                Some(Claim { mark, version, fencing, takeover: earlier }) => {
                    takeover = takeover.or(earlier);
                    remote.counters.fencing.get_or_init(|| fencing);
                    let may_replace = match &predecessor {
                        Predecessor::Nobody => false,
                        Predecessor::Owner(owner) => mark.volume == *owner,
                        Predecessor::Tokens(tokens) => mark.volume == ours.volume && tokens.contains(&mark.word),
                    };
                    if mark == ours || !may_replace {
                        return Ok(mark == ours);
                    }
                    PutMode::Update(version)
                }
            };
            match put(&remote, &ours, takeover, mode).await {
                Err(Error::Exists | Error::Conflict) => Ok(read(&remote).await? == Some(ours)),
                written => written.map(|()| true),
            }
        })
    }
}

impl Remote {
    /// A volatile store is not expected to have a claim.
    fn ignoring_claim(&self) -> Remote {
        let plain = Remote::plain(self.objects.clone(), self.name.clone(), self.prefix.clone());
        Remote { is_volatile: true, counters: self.counters.clone(), coalescer: self.coalescer.clone(), ..plain }
    }

    pub(super) fn fencing(&self) -> Fencing {
        self.counters.fencing.get().copied().unwrap_or(Fencing::On)
    }

    /// Options for one conditional put. Counts the HEAD request that it takes without fencing.
    pub(super) fn conditional(&self, mode: PutMode) -> PutOptions {
        let (mut options, fencing) = (PutOptions::from(mode), self.fencing());
        if fencing == Fencing::Off {
            self.counters.heads.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        }
        options.extensions.insert(fencing);
        options
    }
}

impl Fence {
    pub(super) fn new(claimant: Claimant, precondition: Option<Precondition>) -> Fence {
        let (unmet, claimed, claiming, passed) = Default::default();
        Fence { claimant, precondition, proof: None, unmet, claimed, claiming, passed }
    }

    pub(super) fn with_proof(self, proof: Option<Proof>) -> Fence {
        Fence { proof, ..self }
    }

    /// Reads the claim. If there is none and the proof holds, `last` is put back first.
    async fn read_or_put_back(&self, remote: &Remote, last: Option<&Mark>) -> Result<Option<Claim>> {
        let stored = read_version(remote).await?;
        let (None, Some(last), Some(proof)) = (&stored, last, self.proof.clone()) else { return Ok(stored) };
        if remote.counters.is_taken_over.load(std::sync::atomic::Ordering::Relaxed) {
            return Ok(None);
        }
        let store = CloudStore::on(tokio::runtime::Handle::current(), remote.ignoring_claim());
        let is_proven = tokio::task::spawn_blocking(move || proof(store)).await;
        if is_proven.map_err(|error| Error::Io(error.to_string()))?? {
            match put(remote, last, Takeover::before(last), PutMode::Create).await {
                Ok(()) => tracing::warn!("{} had lost the object NEXUS, which has been put back", remote.name),
                Err(Error::Exists | Error::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        // In any case, since a concurrent upload may have put it back and so spoiled the proof.
        read_version(remote).await
    }

    /// Takes over the prefix if it belongs to this volume or to none.
    pub(super) async fn claim(self, remote: Arc<Remote>) -> Result<()> {
        let record = ClaimRecord::read(&self.claimant.file)?;
        let stored = self.read_or_put_back(&remote, record.before.as_ref().and(record.now.as_ref())).await?;
        if stored.as_ref().is_some_and(|claim| record.is_fenced_by(claim)) {
            remote.counters.is_taken_over.store(true, std::sync::atomic::Ordering::Relaxed);
            return Err(taken(&remote.name));
        }
        let mut next = decide(&remote.name, &self.claimant, stored.as_ref().map(|claim| &claim.mark), &record)?;
        let mut takeover = stored.as_ref().and_then(|claim| claim.takeover);
        let pending = record.pending_takeover();
        match pending.and_then(|pending| pending.word.parse().ok()) {
            Some(first_id) => {
                // Above the fenced side's epoch, even if the claim object was lost.
                next.epoch = next.epoch.max(first_id);
                takeover = Some(Takeover { epoch: next.epoch, first_id });
            }
            None => self.meet_precondition(&remote).await?,
        }
        let before = pending.or(stored.as_ref().map(|claim| &claim.mark)).cloned();
        ClaimRecord { before, now: Some(next.clone()) }.write(&self.claimant.file)?;
        let is_first = stored.is_none();
        let mode = match stored {
            None => PutMode::Create,
            Some(claim) => {
                remote.counters.fencing.get_or_init(|| claim.fencing);
                PutMode::Update(claim.version)
            }
        };
        match put(&remote, &next, takeover, mode).await {
            Ok(()) => {}
            // The conflict may be with our own put, if it was retried.
            Err(Error::Exists | Error::Conflict) if read(&remote).await?.as_ref() == Some(&next) => {}
            Err(Error::Exists | Error::Conflict) => return Err(taken(&remote.name)),
            Err(error) => return Err(error),
        }
        if is_first && !remote.is_volatile || pending.is_some() {
            // Record that the claim exists. From now on, an empty prefix means a missing disk or an emptied bucket.
            ClaimRecord { before: Some(next.clone()), now: Some(next.clone()) }.write(&self.claimant.file)?;
        }
        *self.claimed.lock() = Some(next);
        Ok(())
    }

    async fn meet_precondition(&self, remote: &Remote) -> Result<()> {
        let Some(precondition) = self.precondition.clone() else { return Ok(()) };
        if let Some(why) = self.unmet.get() {
            return Err(Error::Corrupt(why.clone()));
        }
        let met = tokio::task::spawn_blocking(move || precondition()).await;
        let met = met.map_err(|error| Error::Io(error.to_string()))?;
        if let Err(Error::Corrupt(why)) = &met {
            self.unmet.get_or_init(|| why.clone());
            remote.counters.is_taken_over.store(true, std::sync::atomic::Ordering::Relaxed);
        }
        met
    }

    /// Whether a content upload may start before its check has finished.
    pub(super) fn is_fresh(&self) -> bool {
        self.passed.lock().is_some_and(|at| at.elapsed() < FRESH)
    }

    /// Fails if another daemon has claimed the prefix since. Makes the claim now if it was deferred.
    pub(super) async fn check(self, remote: Arc<Remote>) -> Result<()> {
        let claimed = self.claimed.lock().clone();
        let mark = match claimed {
            Some(mark) => mark,
            None => {
                let _alone = self.claiming.lock().await;
                let meanwhile = self.claimed.lock().clone();
                match meanwhile {
                    Some(mark) => mark,
                    None => return self.clone().claim(remote).await,
                }
            }
        };
        let began = Instant::now();
        let stored = self.read_or_put_back(&remote, Some(&mark)).await.map(|claim| claim.map(|claim| claim.mark));
        let is_ours = stored.as_ref().is_ok_and(|stored| stored.as_ref() == Some(&mark));
        *self.passed.lock() = (is_ours && began.elapsed() >= SLOW_CHECK).then_some(began);
        match stored? {
            Some(stored) if stored == mark => Ok(()),
            Some(_) => {
                remote.counters.is_taken_over.store(true, std::sync::atomic::Ordering::Relaxed);
                Err(taken(&remote.name))
            }
            None => Err(Error::Unavailable(format!(
                "{} has lost its ownership claim (the object NEXUS): nothing more is stored or deleted there",
                remote.name
            ))),
        }
    }
}

/// Returns the claim to write, or an error if the prefix may not be claimed.
fn decide(name: &str, claimant: &Claimant, stored: Option<&Mark>, record: &ClaimRecord) -> Result<Mark> {
    let mark = |epoch| Mark { volume: claimant.volume.clone(), epoch, word: claimant.word.clone() };
    let Some(stored) = stored else {
        // Never claimed: the volume is new, or its creation was interrupted.
        return match &record.now {
            None => Ok(mark(1)),
            Some(now) if record.before.is_none() && now.epoch == 1 => Ok(mark(1)),
            Some(_) => Err(Error::Corrupt(format!(
                "{name} is empty, though this volume has its content there: it is another bucket, its disk is not \
                 mounted, or it was emptied. If it only lacks the object NEXUS, another copy of the volume has used it since"
            ))),
        };
    };
    if stored.volume != claimant.volume {
        return Err(Error::Corrupt(format!(
            "{name} belongs to another volume ({}): choose a separate prefix for this volume",
            stored.volume
        )));
    }
    let is_ours = |mark: &Option<Mark>| mark.as_ref().is_some_and(|mark| mark == stored || mark.epoch == ANY_EPOCH);
    if is_ours(&record.now) || is_ours(&record.before) {
        return Ok(mark(stored.epoch.saturating_add(1)));
    }
    Err(Error::Corrupt(format!(
        "{name} was used by another copy of this data directory since: this one is a copy or an old backup, and must \
         not modify the store. If the other one is permanently lost, `nexus-fuse restore` recovers the volume's \
         latest state"
    )))
}

fn taken(name: &str) -> Error {
    Error::Unavailable(format!(
        "{name} has been taken over by another copy of this data directory: nothing more is stored or deleted there"
    ))
}

/// Reads the claim. `None` if there is none.
pub(super) async fn read(remote: &Remote) -> Result<Option<Mark>> {
    Ok(read_version(remote).await?.map(|claim| claim.mark))
}

/// Deletes the claim, which leaves the prefix unowned.
pub(super) async fn remove(remote: &Remote) -> Result<()> {
    use std::sync::atomic::Ordering;
    remote.counters.deletes.fetch_add(1, Ordering::Relaxed);
    match remote.objects.delete(&remote.key("NEXUS")).await {
        Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
        Err(error) => Err(remote.failed(&error)),
    }
}

async fn read_version(remote: &Remote) -> Result<Option<Claim>> {
    use std::sync::atomic::Ordering;
    remote.counters.gets.fetch_add(1, Ordering::Relaxed);
    let got = match remote.objects.get(&remote.key("NEXUS")).await {
        Ok(got) => got,
        Err(error) => {
            return match remote.failed(&error) {
                Error::NotFound => Ok(None),
                error => Err(error),
            };
        }
    };
    let foreign = || {
        Error::Corrupt(format!(
            "{} has an object NEXUS that this version of Nexus did not create: choose another prefix. If this is your \
             store and the object is damaged, delete it, and it is put back",
            remote.name
        ))
    };
    if got.meta.size > MAX_BYTES {
        return Err(foreign());
    }
    let version = UpdateVersion { e_tag: got.meta.e_tag.clone(), version: got.meta.version.clone() };
    let bytes = got.bytes().await.map_err(|error| remote.failed(&error))?;
    let mut lines = std::str::from_utf8(&bytes).map_err(|_| foreign())?.lines();
    let mark = Mark::parse(&mut lines).ok_or_else(foreign)?;
    let takeover = lines.clone().find_map(Takeover::parse);
    let fencing = if lines.any(|line| line == UNFENCED) { Fencing::Off } else { Fencing::On };
    remote.note_version(version.version.as_deref(), Age::Unknown).await;
    Ok(Some(Claim { mark, version, fencing, takeover }))
}

async fn put(remote: &Remote, mark: &Mark, takeover: Option<Takeover>, mode: PutMode) -> Result<()> {
    use std::sync::atomic::Ordering;
    remote.counters.puts.fetch_add(1, Ordering::Relaxed);
    let key = remote.key("NEXUS");
    let mut text = mark.text() + &takeover.map(Takeover::line).unwrap_or_default();
    if remote.fencing() == Fencing::Off {
        text += &format!("{UNFENCED}\n");
    }
    let put = || remote.objects.put_opts(&key, text.clone().into(), remote.conditional(mode.clone()));
    let stored = match put().await {
        Err(error) if is_full(&error) && remote.delete_ballast().await.is_ok() => put().await,
        stored => stored,
    };
    let stored = stored.map_err(|error| remote.upload_failed(&error))?;
    remote.note_version(stored.version.as_deref(), Age::New).await;
    Ok(())
}

impl Mark {
    pub(super) fn volume(&self) -> &str {
        &self.volume
    }

    fn text(&self) -> String {
        format!("{TITLE}\nvolume {}\nepoch {}\nword {}\n", self.volume, self.epoch, self.word)
    }

    fn parse<'a>(mut lines: impl Iterator<Item = &'a str>) -> Option<Mark> {
        if lines.next()? != TITLE {
            return None;
        }
        let volume = lines.next()?.strip_prefix("volume ")?.to_owned();
        let epoch = lines.next()?.strip_prefix("epoch ")?.parse().ok()?;
        let word = lines.next()?.strip_prefix("word ")?.to_owned();
        Some(Mark { volume, epoch, word })
    }
}

impl ClaimRecord {
    fn read(path: &Path) -> Result<ClaimRecord> {
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(ClaimRecord::default()),
            Err(error) => return Err(Error::from_io(format!("read {}", path.display()), &error)),
        };
        let lines: Vec<&str> = text.lines().collect();
        let mut marks = lines.chunks(4).map(|lines| Mark::parse(lines.iter().copied()));
        let damaged = || Error::Corrupt(format!("{} is damaged", path.display()));
        let now = marks.next().ok_or_else(damaged)?.ok_or_else(damaged)?;
        let before = marks.next().map(|mark| mark.ok_or_else(damaged)).transpose()?;
        Ok(ClaimRecord { before, now: Some(now) })
    }

    /// Writes the record durably. It must be written before the claim object.
    fn write(&self, path: &Path) -> Result<()> {
        let text: String = self.now.iter().chain(&self.before).map(Mark::text).collect();
        let written = AtomicFile::new(path).write(text.as_bytes(), SyncScope::Full);
        written.map(drop).map_err(|error| Error::from_io(format!("write {}", path.display()), &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(volume: &str, epoch: u64, word: &str) -> Mark {
        Mark { volume: volume.into(), epoch, word: word.into() }
    }

    #[test]
    fn only_the_last_owner_can_claim_again() {
        let claimant = Claimant { volume: "v".into(), word: "w".into(), file: PathBuf::new() };
        let decide = |stored: Option<Mark>, record: &ClaimRecord| decide("s3://b", &claimant, stored.as_ref(), record);
        let (one, two) = (mark("v", 1, "a"), mark("v", 2, "b"));
        let new = ClaimRecord::default();
        assert_eq!(decide(None, &new).unwrap().epoch, 1);
        assert!(decide(Some(one.clone()), &new).is_err(), "claimed from another data directory");
        assert!(decide(Some(mark("other", 1, "a")), &new).is_err());
        let first = ClaimRecord { before: None, now: Some(one.clone()) };
        assert_eq!(decide(None, &first).unwrap().epoch, 1, "the first put did not arrive");
        assert_eq!(decide(Some(one.clone()), &first).unwrap().epoch, 2);
        let arrived = ClaimRecord { before: Some(one.clone()), now: Some(one.clone()) };
        assert!(decide(None, &arrived).is_err(), "a disk that is missing, or an emptied bucket");
        assert_eq!(decide(Some(one.clone()), &arrived).unwrap().epoch, 2);
        assert!(decide(Some(two.clone()), &first).is_err(), "an old copy of the data directory");
        let second = ClaimRecord { before: Some(one.clone()), now: Some(two.clone()) };
        assert_eq!(decide(Some(two), &second).unwrap().epoch, 3);
        assert_eq!(decide(Some(one), &second).unwrap().epoch, 2, "the second put did not arrive");
        assert!(decide(None, &second).is_err(), "an emptied bucket");
    }

    #[test]
    fn a_restored_data_directory_succeeds_any_claim_of_its_volume() {
        let dir = tempfile::tempdir().unwrap();
        let claimant = Claimant { volume: "v".into(), word: "w".into(), file: dir.path().join("store") };
        let any = Some(mark("v", ANY_EPOCH, ""));
        ClaimRecord { before: any.clone(), now: any }.write(&claimant.file).unwrap();
        let record = ClaimRecord::read(&claimant.file).unwrap();
        let decide = |stored: Option<Mark>| decide("s3://b", &claimant, stored.as_ref(), &record);
        assert_eq!(decide(Some(mark("v", 7, "a"))).unwrap().epoch, 8);
        assert!(decide(Some(mark("other", 7, "a"))).is_err());
        assert!(decide(None).is_err(), "a disk that is missing");
    }

    #[test]
    fn the_claim_record_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        assert_eq!(ClaimRecord::read(&path).unwrap(), ClaimRecord::default());
        let record = ClaimRecord { before: Some(mark("v", 1, "a")), now: Some(mark("v", 2, "b")) };
        record.write(&path).unwrap();
        assert_eq!(ClaimRecord::read(&path).unwrap(), record);
        fs::write(&path, "something else").unwrap();
        assert!(matches!(ClaimRecord::read(&path), Err(Error::Corrupt(_))));
    }
}
