//! Finds out which backups build on which, and checks those chains in the store.
//!
//! Each header names its base, but reading thousands of headers is slow. So the owner also knows each chain as a [`Span`], and
//! every backup carries those. If the listing has all objects of a span, it is whole. Only otherwise are its headers read.
//!
//! For example, a span says that 3 backups lie from 4 to 6. If the listing has 4, 5 and 6, then 4 is full, 5 builds on
//! 4, and 6 on 5. If it has only 4 and 6, the header of 6 is read. It names 5 as its base, so 5 is reported as missing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufReader, Read};

use nexus_kernel::model::{decode, encode};
use nexus_kernel::{BlobId, Error, Result};
use nexus_zone::backup::{Header, verify};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::flaw::Flaw;
use super::remote::database::ChunkHashes;
use super::remote::sections::next_section;
use super::repository::{BackupRepository, StoredObject};
use super::verdict::{Findings, Loss, ONGOING, is_backup};

/// Backups of releases before 0.5.0 lack it.
const DEPENDENCIES_ENTRY: &str = "dependencies-1";

/// A full backup and those that build on it in a row: `count` objects with numbers from `first` to `last`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Span {
    pub first: u64,
    pub last: u64,
    pub count: u64,
}

/// What a backup's header tells another machine about the backups before it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Dependencies {
    pub spans: Vec<Span>,
    pub losses: BTreeMap<BlobId, Loss>,
}

impl Dependencies {
    pub(crate) fn of(header: &Header) -> Result<Dependencies> {
        let entry = header.files.iter().find(|(name, _)| name == DEPENDENCIES_ENTRY);
        entry.map_or(Ok(Dependencies::default()), |(_, bytes)| decode("dependencies of a backup", bytes))
    }

    /// Puts them into a header, in place of any that it has.
    pub(crate) fn add_to(&self, header: &mut Header) -> Result<()> {
        header.files.retain(|(name, _)| name != DEPENDENCIES_ENTRY);
        header.files.push((DEPENDENCIES_ENTRY.to_owned(), encode(self)?.into()));
        Ok(())
    }
}

/// The base of each backup that some others depend on, and the objects at which the search has ended early.
#[derive(Default)]
pub(crate) struct Links {
    bases: BTreeMap<u64, Option<u64>>,
    flaws: BTreeMap<u64, Flaw>,
}

impl Links {
    /// Follows the chains of the backups `wanted`. The store has the ascending `numbers`.
    pub(super) fn trace(
        repository: &BackupRepository,
        numbers: &[u64],
        spans: &[Span],
        wanted: &[u64],
    ) -> Result<Links> {
        // In a span that is whole, the first backup is full, and each other builds on the one before it.
        let mut implied = BTreeMap::new();
        for span in spans {
            let from = numbers.iter().skip(numbers.partition_point(|number| *number < span.first));
            let present = Vec::from_iter(from.take_while(|number| **number <= span.last).copied());
            if present.len() as u64 == span.count && present.first() == Some(&span.first) {
                let bases = std::iter::once(None).chain(present.iter().copied().map(Some));
                implied.extend(present.iter().copied().zip(bases));
            }
        }
        let unknown = numbers.iter().filter(|number| !implied.contains_key(number) && wanted.last() >= Some(number));
        let repository = repository.preloading(unknown.copied().collect());
        let mut links = Links::default();
        let mut left = wanted.to_vec();
        while let Some(number) = left.pop() {
            if links.bases.contains_key(&number) || links.flaws.contains_key(&number) {
                continue;
            }
            let base = match implied.get(&number) {
                Some(base) => Ok(*base),
                None if numbers.binary_search(&number).is_err() => Err(Error::NotFound),
                // A base must be older, so that a bad header cannot make a cycle.
                None => repository.header(number).map(|header| header.base.filter(|base| *base < number)),
            };
            match base {
                Ok(base) => {
                    links.bases.insert(number, base);
                    left.extend(base);
                }
                Err(error) => drop(links.flaws.insert(number, Flaw::of(error)?)),
            }
        }
        Ok(links)
    }

    /// A backup and those that it builds on, oldest first.
    pub(crate) fn chain(&self, number: u64) -> Vec<u64> {
        let mut chain = Vec::from_iter(std::iter::successors(Some(number), |link| *self.bases.get(link)?));
        chain.reverse();
        chain
    }

    /// Whether an object is the readable start of a backup that was traced.
    pub(super) fn has(&self, number: u64) -> bool {
        self.bases.contains_key(&number)
    }

    /// All such objects, in ascending order.
    pub(crate) fn all(&self) -> Vec<u64> {
        self.bases.keys().copied().collect()
    }

    /// Reads the chains of some backups whole. Returns the flaws of their objects.
    fn read(&self, repository: &BackupRepository, backups: impl Iterator<Item = u64>) -> Result<BTreeMap<u64, Flaw>> {
        let mut numbers = BTreeSet::new();
        for backup in backups {
            let mut next = Some(backup);
            while let Some(number) = next {
                if !numbers.insert(number) {
                    // The rest of this chain has been collected for another backup.
                    break;
                }
                next = self.bases.get(&number).copied().flatten();
            }
        }
        ChainReader::default().read(repository, numbers.into_iter().collect())
    }

    /// Finds what the ascending backups `kept` have lost. The chains of `reread` are read whole, and with them the objects
    /// that are `known` to be unreadable. Without any to read, those are taken to be unreadable still.
    pub(super) fn losses(
        &self,
        repository: &BackupRepository,
        kept: &[u64],
        known: &BTreeMap<BlobId, Loss>,
        reread: &[u64],
    ) -> Result<BTreeMap<BlobId, Loss>> {
        let unreadable = known.iter().filter(|(id, loss)| is_backup(**id) && loss.flaw != Flaw::Missing);
        let mut flaws = BTreeMap::from_iter(unreadable.map(|(id, loss)| (id.0, loss.flaw)));
        if !reread.is_empty() {
            let suspects = std::mem::take(&mut flaws).into_keys().filter(|number| self.bases.contains_key(number));
            flaws = self.read(repository, suspects.chain(reread.iter().copied()))?;
        }
        flaws.extend(&self.flaws);
        // For each object, the last kept backup that builds on it.
        let mut reach = BTreeMap::from_iter(kept.iter().map(|number| (*number, *number)));
        // Future backups build on the newest one, so a loss in its chain affects them too.
        reach.extend(kept.last().map(|newest| (*newest, ONGOING)));
        // Newest first, so that a backup's reach is final before it is passed on to its base.
        for (number, base) in self.bases.iter().rev() {
            if let (Some(base), Some(&last)) = (base, reach.get(number)) {
                let of_base = reach.entry(*base).or_default();
                *of_base = last.max(*of_base);
            }
        }
        let loss = |(first, flaw)| Some((BlobId(first), Loss { flaw, first, last: *reach.get(&first)? }));
        Ok(flaws.into_iter().filter_map(loss).collect())
    }
}

/// Reads and verifies backups in the order of their chains.
#[derive(Default)]
struct ChainReader {
    /// The services' database after each of the last backups, since a section of it is verified against the whole.
    databases: BTreeMap<u64, ChunkHashes>,
}

impl ChainReader {
    /// Returns the flaws of the backups with these ascending numbers.
    fn read(&mut self, repository: &BackupRepository, numbers: Vec<u64>) -> Result<BTreeMap<u64, Flaw>> {
        let repository = repository.preloading(numbers.clone());
        let mut flaws = BTreeMap::new();
        for number in numbers {
            if let Err(error) = repository.read(number, |object| self.read_one(number, object)) {
                flaws.insert(number, Flaw::of(error)?);
            }
        }
        Ok(flaws)
    }

    fn read_one(&mut self, number: u64, object: &mut dyn Read) -> Result<()> {
        let mut object = BufReader::new(object);
        let base = verify(&mut object)?.base;
        let mut database = match base.map(|base| self.databases.get(&base)) {
            None => ChunkHashes::default(),
            Some(Some(database)) => database.clone(),
            // Its base is unreadable, which is the loss that counts.
            Some(None) => return Ok(()),
        };
        while let Some(section) = next_section(&mut object)? {
            section.verify(&mut database)?;
        }
        // Later backups of the chain build on nothing older than this base, so the older hashes are dropped.
        self.databases = self.databases.split_off(&base.unwrap_or(number));
        self.databases.insert(number, database);
        Ok(())
    }
}

/// How thorough a check is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Depth {
    /// Looks for all kept backups in the store's listing.
    Listing,
    /// Looks for the newest chain, and reads those of its objects that this process has not read yet.
    Unread,
    /// Lists all, and reads the newest chain.
    NewestChain,
    /// Reads all.
    AllChains,
}

/// What the owner of a store expects it to have.
pub(crate) struct Expected {
    /// The kept backups in ascending order, and the newest one in any case.
    pub kept: Vec<u64>,
    pub spans: Vec<Span>,
    /// The newest backup and those that it builds on. Empty if they are not known.
    pub newest_chain: Vec<u64>,
}

/// The result of a check.
#[derive(Default)]
pub(crate) struct Checked {
    /// Those of the backups' own objects; `None` if they are as they were known.
    losses: Option<BTreeMap<BlobId, Loss>>,
    /// Whether the newest chain depends on another key than the one that encrypts new objects.
    pub has_old_key: bool,
}

impl Checked {
    pub(crate) fn update(&self, findings: &mut Findings) {
        if let Some(losses) = &self.losses {
            findings.losses.retain(|id, _| !is_backup(*id));
            findings.losses.extend(losses);
        }
    }
}

/// Checks the chains of a store for its owner. Backups may go on meanwhile: an object is deleted only when no kept backup
/// needs it, so its loss affects none.
#[derive(Default)]
pub(crate) struct ChainChecker {
    verified: Mutex<VerifiedChain>,
}

/// The part of the newest chain that has been read.
#[derive(Default)]
struct VerifiedChain {
    /// With the length that each had then.
    objects: Vec<StoredObject>,
    reader: ChainReader,
}

impl ChainChecker {
    pub(crate) fn check(
        &self,
        repository: &BackupRepository,
        expected: &Expected,
        known: &Findings,
        depth: Depth,
    ) -> Result<Checked> {
        let Some(&newest) = expected.kept.last() else { return Ok(Checked::default()) };
        let reread = match depth {
            Depth::Listing => Vec::new(),
            Depth::Unread if !self.read_unread(repository, &expected.newest_chain)? => vec![newest],
            // A lost object may be back.
            Depth::Unread if known.losses.keys().any(|id| is_backup(*id)) => Vec::new(),
            Depth::Unread => {
                return Ok(Checked { losses: None, has_old_key: has_old_key(repository, &expected.newest_chain)? });
            }
            Depth::NewestChain => vec![newest],
            Depth::AllChains => expected.kept.clone(),
        };
        let links = Links::trace(repository, &repository.numbers()?, &expected.spans, &expected.kept)?;
        let losses = links.losses(repository, &expected.kept, &known.losses, &reread)?;
        Ok(Checked { losses: Some(losses), has_old_key: has_old_key(repository, &links.chain(newest))? })
    }

    /// Returns whether all of `chain` is known to be intact.
    fn read_unread(&self, repository: &BackupRepository, chain: &[u64]) -> Result<bool> {
        // It is put back only if the chain is intact, so that the check after a failure reads all of it.
        let VerifiedChain { objects: read, mut reader } = std::mem::take(&mut *self.verified.lock());
        let objects = repository.find(chain)?;
        if chain.is_empty() || objects.len() < chain.len() {
            return Ok(false);
        }
        // If an object that was read has changed its length, or another chain has begun, all are read.
        let unread = chain.iter().skip(if objects.starts_with(&read) { read.len() } else { 0 });
        let is_intact = reader.read(repository, unread.copied().collect())?.is_empty();
        if is_intact {
            *self.verified.lock() = VerifiedChain { objects, reader };
        }
        Ok(is_intact)
    }
}

fn has_old_key(repository: &BackupRepository, chain: &[u64]) -> Result<bool> {
    let Some(current) = repository.current_key() else { return Ok(false) };
    // Keys change only at a mount, and then a new chain begins.
    for number in chain.first().into_iter().chain(chain.last()) {
        match repository.key_of(*number) {
            Ok(key) if key != Some(current) => return Ok(true),
            Ok(_) => {}
            Err(error) => drop(Flaw::of(error)?),
        }
    }
    Ok(false)
}

/// A backup's chain, ready to be read.
pub(crate) struct LoadedChain {
    /// Oldest first.
    pub numbers: Vec<u64>,
    /// That of the last one.
    pub header: Header,
    /// It fetches many of the chain's objects at once.
    pub repository: BackupRepository,
}

/// Finds the chain that ends with `last`. Those of its objects that are among the ascending `numbers` are fetched ahead.
pub(crate) fn chain_of(repository: &BackupRepository, numbers: &[u64], last: u64) -> Result<LoadedChain> {
    let header = repository.header(last)?;
    let spans = Dependencies::of(&header)?.spans;
    let start = match header.base {
        Some(base) => spans.iter().find(|span| (span.first..=span.last).contains(&base)).map_or(0, |span| span.first),
        None => last,
    };
    let repository =
        repository.preloading(numbers.iter().copied().filter(|number| (start..=last).contains(number)).collect());
    let mut chain = vec![last];
    let mut base = header.base;
    while let Some(number) = base.filter(|number| chain.last().is_some_and(|after| number < after)) {
        chain.push(number);
        base = repository.header(number)?.base;
    }
    chain.reverse();
    Ok(LoadedChain { numbers: chain, header, repository })
}
