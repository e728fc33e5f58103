//! Whose a prefix is. The object `NEXUS` names the volume and the daemon that changed the
//! prefix last, under a number that each opening raises by a conditional put. So another
//! volume's prefix is refused before anything is written, and of two copies of a data folder
//! only the one that was opened last may store or delete: the other one finds out before it deletes, and before
//! it takes anything for stored. Only content that it has on its way may still arrive, as garbage.
//!
//! The data folder keeps what it last wrote, or was about to write, in a file of its own. An
//! opening that was cut short between the two is taken up again.
//!
//! Without fencing, for services that lack conditional puts, the object is compared first and then replaced. A daemon
//! still notices a takeover at its next check, but two that open at the same moment can both write until then. The
//! object records this choice in an extra line, so it also holds for later mounts and for a restored volume.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_kernel::error::{Error, Result};
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutOptions, UpdateVersion};
use parking_lot::Mutex;

use super::adapter::Fencing;
use super::{CloudStore, Provider, Remote, StoreUrl};

/// First line of the object and of the file.
const TITLE: &str = "nexus volume in an object store, format 1";
/// Last line of the object if fencing is off.
const UNFENCED: &str = "fencing off";
/// Epoch of a mark that stands for whichever the volume made last. Those that are made begin at 1.
const ANY: u64 = 0;
/// Longest object of that name that is looked at.
const MOST_BYTES: u64 = 4096;
/// Where a check takes this long, content sets out beside the next ones instead of after them...
const FAR: Duration = Duration::from_millis(10);
/// ...for this time: less than a request may be on its way in any case.
const FRESH: Duration = Duration::from_secs(2);

/// Who claims a prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claimant {
    /// The volume's id, as text.
    pub volume: String,
    /// A word that no other daemon has: random.
    pub word: String,
    /// The file in the data folder that remembers claims.
    pub file: PathBuf,
}

impl Claimant {
    /// Has the next claim follow the last one that this volume made, from whichever data folder: for one that was
    /// restored.
    pub fn follow_any(&self) -> Result<()> {
        let any = Mark { volume: self.volume.clone(), epoch: ANY, word: String::new() };
        Memory { before: Some(any.clone()), now: Some(any) }.write(&self.file)
    }
}

/// Asked before a prefix is claimed that the claimant had last; [`Error::Corrupt`] refuses. It may block.
pub type Precondition = Arc<dyn Fn() -> Result<()> + Send + Sync>;

/// A claim of one daemon.
#[derive(Clone)]
pub struct Fence {
    claimant: Claimant,
    precondition: Option<Precondition>,
    /// What it has refused with; it is not asked again.
    unmet: Arc<OnceLock<String>>,
    claimed: Arc<Mutex<Option<Mark>>>,
    /// Held by the one change that claims what could not be claimed before.
    claiming: Arc<tokio::sync::Mutex<()>>,
    /// When the check began that has ended last, if it has passed and was of a store that is [`FAR`].
    passed: Arc<Mutex<Option<Instant>>>,
}

/// What the object says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Mark {
    volume: String,
    epoch: u64,
    word: String,
}

/// What the data folder remembers: what was written, and what was to follow.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Memory {
    before: Option<Mark>,
    now: Option<Mark>,
}

/// The object as it was read.
struct Claim {
    mark: Mark,
    version: UpdateVersion,
    fencing: Fencing,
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

    /// Whether the store relies on conditional writes, as far as that is known yet.
    pub fn is_fenced(&self) -> bool {
        self.remote.fencing() == Fencing::On
    }
}

impl Remote {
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
        Fence { claimant, precondition, unmet, claimed, claiming, passed }
    }

    /// Takes the prefix over from whoever had it, if it is this volume's.
    pub(super) async fn claim(self, remote: Arc<Remote>) -> Result<()> {
        let there = read_version(&remote).await?;
        let memory = Memory::read(&self.claimant.file)?;
        let next = decide(&remote.name, &self.claimant, there.as_ref().map(|claim| &claim.mark), &memory)?;
        self.meet_precondition(&remote).await?;
        Memory { before: there.as_ref().map(|claim| claim.mark.clone()), now: Some(next.clone()) }
            .write(&self.claimant.file)?;
        let is_first = there.is_none();
        let mode = match there {
            None => PutMode::Create,
            Some(claim) => {
                remote.counters.fencing.get_or_init(|| claim.fencing);
                PutMode::Update(claim.version)
            }
        };
        match put(&remote, &next, mode).await {
            Ok(()) => {}
            // It may be our own try that the client library made twice.
            Err(Error::Exists | Error::Conflict) if read(&remote).await?.as_ref() == Some(&next) => {}
            Err(Error::Exists | Error::Conflict) => return Err(taken(&remote.name)),
            Err(error) => return Err(error),
        }
        if is_first && !remote.is_volatile {
            // It has arrived: where nothing is from now on, a disk is missing, or somebody has emptied it.
            Memory { before: Some(next.clone()), now: Some(next.clone()) }.write(&self.claimant.file)?;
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

    /// Whether content may set out before its check has ended.
    pub(super) fn is_fresh(&self) -> bool {
        self.passed.lock().is_some_and(|at| at.elapsed() < FRESH)
    }

    /// Refuses if somebody else has claimed the prefix since; claims it now if it could not be before.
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
        let there = read(&remote).await;
        let is_ours = there.as_ref().is_ok_and(|there| there.as_ref() == Some(&mark));
        *self.passed.lock() = (is_ours && began.elapsed() >= FAR).then_some(began);
        match there? {
            Some(there) if there == mark => Ok(()),
            Some(_) => {
                remote.counters.is_taken_over.store(true, std::sync::atomic::Ordering::Relaxed);
                Err(taken(&remote.name))
            }
            None => Err(Error::Unavailable(format!(
                "{} has lost what says whose it is (the object NEXUS): nothing more is stored or deleted there",
                remote.name
            ))),
        }
    }
}

/// What to write, if the prefix may be claimed at all.
fn decide(name: &str, claimant: &Claimant, there: Option<&Mark>, memory: &Memory) -> Result<Mark> {
    let mark = |epoch| Mark { volume: claimant.volume.clone(), epoch, word: claimant.word.clone() };
    let Some(there) = there else {
        // Never written: a new volume, or one whose making was cut short.
        return match &memory.now {
            None => Ok(mark(1)),
            Some(now) if memory.before.is_none() && now.epoch == 1 => Ok(mark(1)),
            Some(_) => Err(Error::Corrupt(format!(
                "{name} is empty, though this volume has its content there: it is another bucket, its disk is not \
                 mounted, or somebody has emptied it"
            ))),
        };
    };
    if there.volume != claimant.volume {
        return Err(Error::Corrupt(format!(
            "{name} belongs to another volume ({}): choose a prefix of its own for this one",
            there.volume
        )));
    }
    let is_ours = |mark: &Option<Mark>| mark.as_ref().is_some_and(|mark| mark == there || mark.epoch == ANY);
    if is_ours(&memory.now) || is_ours(&memory.before) {
        return Ok(mark(there.epoch.saturating_add(1)));
    }
    Err(Error::Corrupt(format!(
        "{name} was used by another copy of this data folder since: this one is a copy, or an old backup, and must \
         not change what is there. If the other one is gone for good, `nexus-fuse restore` brings back the volume as it \
         was last"
    )))
}

fn taken(name: &str) -> Error {
    Error::Unavailable(format!(
        "{name} has been taken over by another copy of this data folder: nothing more is stored or deleted there"
    ))
}

/// What the object says; `None` if it is not there.
pub(super) async fn read(remote: &Remote) -> Result<Option<Mark>> {
    Ok(read_version(remote).await?.map(|claim| claim.mark))
}

/// Removes the object: the prefix is nobody's any more.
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
            "{} has an object NEXUS that no volume of this version made: choose another prefix",
            remote.name
        ))
    };
    if got.meta.size > MOST_BYTES {
        return Err(foreign());
    }
    let version = UpdateVersion { e_tag: got.meta.e_tag.clone(), version: got.meta.version.clone() };
    let bytes = got.bytes().await.map_err(|error| remote.failed(&error))?;
    let mut lines = std::str::from_utf8(&bytes).map_err(|_| foreign())?.lines();
    let mark = Mark::parse(&mut lines).ok_or_else(foreign)?;
    let fencing = if lines.any(|line| line == UNFENCED) { Fencing::Off } else { Fencing::On };
    Ok(Some(Claim { mark, version, fencing }))
}

async fn put(remote: &Remote, mark: &Mark, mode: PutMode) -> Result<()> {
    use std::sync::atomic::Ordering;
    remote.counters.puts.fetch_add(1, Ordering::Relaxed);
    let key = remote.key("NEXUS");
    let text = match remote.fencing() {
        Fencing::On => mark.text(),
        Fencing::Off => format!("{}{UNFENCED}\n", mark.text()),
    };
    let put = remote.objects.put_opts(&key, text.into(), remote.conditional(mode)).await;
    put.map(drop).map_err(|error| remote.failed(&error))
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

impl Memory {
    fn read(path: &Path) -> Result<Memory> {
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Memory::default()),
            Err(error) => return Err(Error::from_io(format!("read {}", path.display()), &error)),
        };
        let lines: Vec<&str> = text.lines().collect();
        let mut marks = lines.chunks(4).map(|lines| Mark::parse(lines.iter().copied()));
        let damaged = || Error::Corrupt(format!("{} is damaged", path.display()));
        let now = marks.next().ok_or_else(damaged)?.ok_or_else(damaged)?;
        let before = marks.next().map(|mark| mark.ok_or_else(damaged)).transpose()?;
        Ok(Memory { before, now: Some(now) })
    }

    /// Durably, before the object says so.
    fn write(&self, path: &Path) -> Result<()> {
        let text: String = self.now.iter().chain(&self.before).map(Mark::text).collect();
        let temporary = path.with_extension("tmp");
        let write = || -> std::io::Result<()> {
            let mut file = fs::File::create(&temporary)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;
            path.parent().map_or(Ok(()), |folder| fs::File::open(folder)?.sync_all())
        };
        write().map_err(|error| Error::from_io(format!("write {}", path.display()), &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(volume: &str, epoch: u64, word: &str) -> Mark {
        Mark { volume: volume.into(), epoch, word: word.into() }
    }

    #[test]
    fn only_who_wrote_last_goes_on() {
        let claimant = Claimant { volume: "v".into(), word: "w".into(), file: PathBuf::new() };
        let decide = |there: Option<Mark>, memory: &Memory| decide("s3://b", &claimant, there.as_ref(), memory);
        let (one, two) = (mark("v", 1, "a"), mark("v", 2, "b"));
        let new = Memory::default();
        assert_eq!(decide(None, &new).unwrap().epoch, 1);
        assert!(decide(Some(one.clone()), &new).is_err(), "somebody else's folder made it");
        assert!(decide(Some(mark("other", 1, "a")), &new).is_err());
        let first = Memory { before: None, now: Some(one.clone()) };
        assert_eq!(decide(None, &first).unwrap().epoch, 1, "the first put did not arrive");
        assert_eq!(decide(Some(one.clone()), &first).unwrap().epoch, 2);
        let arrived = Memory { before: Some(one.clone()), now: Some(one.clone()) };
        assert!(decide(None, &arrived).is_err(), "a disk that is missing, or an emptied bucket");
        assert_eq!(decide(Some(one.clone()), &arrived).unwrap().epoch, 2);
        assert!(decide(Some(two.clone()), &first).is_err(), "an old copy of the folder");
        let second = Memory { before: Some(one.clone()), now: Some(two.clone()) };
        assert_eq!(decide(Some(two), &second).unwrap().epoch, 3);
        assert_eq!(decide(Some(one), &second).unwrap().epoch, 2, "the second put did not arrive");
        assert!(decide(None, &second).is_err(), "an emptied bucket");
    }

    #[test]
    fn a_restored_folder_follows_whichever_claim_is_there() {
        let folder = tempfile::tempdir().unwrap();
        let claimant = Claimant { volume: "v".into(), word: "w".into(), file: folder.path().join("store") };
        claimant.follow_any().unwrap();
        let memory = Memory::read(&claimant.file).unwrap();
        let decide = |there: Option<Mark>| decide("s3://b", &claimant, there.as_ref(), &memory);
        assert_eq!(decide(Some(mark("v", 7, "a"))).unwrap().epoch, 8);
        assert!(decide(Some(mark("other", 7, "a"))).is_err());
        assert!(decide(None).is_err(), "a disk that is missing");
    }

    #[test]
    fn the_folder_remembers() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("store");
        assert_eq!(Memory::read(&path).unwrap(), Memory::default());
        let memory = Memory { before: Some(mark("v", 1, "a")), now: Some(mark("v", 2, "b")) };
        memory.write(&path).unwrap();
        assert_eq!(Memory::read(&path).unwrap(), memory);
        fs::write(&path, "something else").unwrap();
        assert!(matches!(Memory::read(&path), Err(Error::Corrupt(_))));
    }
}
