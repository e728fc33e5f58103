//! The content of one simulated file: the visible state, the durable state, and the unsynced changes between them, of
//! which a power cut keeps some.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use nexus_kernel::error::{Error, Result};

/// The unit of atomic writes: a power cut keeps all of a write to one page or none of it.
const PAGE: u64 = 4096;

type Page = [u8; PAGE as usize];

/// A shared zero page, so that a pre-zeroed WAL segment uses no memory.
static ZEROS: LazyLock<Arc<Page>> = LazyLock::new(|| Arc::new([0; PAGE as usize]));

/// A sparse array of bytes.
#[derive(Clone, Default)]
pub(crate) struct Image {
    len: u64,
    pages: BTreeMap<u64, Arc<Page>>,
}

/// A change that has not been synced.
#[derive(Clone)]
enum Change {
    /// Bytes within one page.
    Write {
        page: u64,
        start: usize,
        bytes: Piece,
    },
    SetLen(u64),
    Allocate {
        offset: u64,
        len: u64,
    },
    Punch {
        offset: u64,
        len: u64,
    },
}

/// The bytes of a write. A whole page is shared with the images.
#[derive(Clone)]
enum Piece {
    Whole(Arc<Page>),
    Part(Box<[u8]>),
}

/// A file with its history since the last sync.
#[derive(Clone, Default)]
pub(crate) struct FileState {
    now: Image,
    durable: Image,
    pending: Vec<Change>,
    /// The next sync fails.
    fails: bool,
    /// The visible state includes writes that will never be durable.
    lost: bool,
}

impl Image {
    /// Length in bytes.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// The bytes in allocated pages.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.pages.len() as u64 * PAGE
    }

    /// Fills `buf` from `offset`. The range must be within the file.
    fn read(&self, buf: &mut [u8], offset: u64) {
        let mut at = offset;
        let mut rest = buf;
        while !rest.is_empty() {
            let start = (at % PAGE) as usize;
            let step = rest.len().min(PAGE as usize - start);
            let (head, tail) = rest.split_at_mut(step);
            match self.pages.get(&(at / PAGE)).and_then(|page| page.get(start..start + step)) {
                Some(bytes) => head.copy_from_slice(bytes),
                None => head.fill(0),
            }
            at += step as u64;
            rest = tail;
        }
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Write { page, start, bytes } => {
                let end = match bytes {
                    Piece::Whole(whole) => {
                        self.pages.insert(*page, whole.clone());
                        PAGE as usize
                    }
                    Piece::Part(part) => {
                        let target = Arc::make_mut(self.pages.entry(*page).or_insert_with(|| ZEROS.clone()));
                        if let Some(target) = target.get_mut(*start..*start + part.len()) {
                            target.copy_from_slice(part);
                        }
                        *start + part.len()
                    }
                };
                self.len = self.len.max(page * PAGE + end as u64);
            }
            Change::SetLen(len) => {
                if *len < self.len {
                    self.zero(*len, self.len - *len);
                    self.pages.split_off(&len.div_ceil(PAGE));
                }
                self.len = *len;
            }
            Change::Allocate { offset, len } => {
                for page in offset / PAGE..(offset + len).div_ceil(PAGE) {
                    self.pages.entry(page).or_insert_with(|| ZEROS.clone());
                }
                self.len = self.len.max(offset + len);
            }
            Change::Punch { offset, len } => self.zero(*offset, *len),
        }
    }

    /// Zeroes a range and deallocates the pages that it covers completely.
    fn zero(&mut self, offset: u64, len: u64) {
        let end = offset.saturating_add(len);
        let touched: Vec<u64> = self.pages.range(offset / PAGE..end.div_ceil(PAGE)).map(|(page, _)| *page).collect();
        for page in touched {
            let (first, last) = (page * PAGE, (page + 1) * PAGE);
            if offset <= first && last <= end {
                self.pages.remove(&page);
            } else if let Some(bytes) = self.pages.get_mut(&page) {
                let (from, to) = (offset.max(first) - first, end.min(last) - first);
                if let Some(bytes) = Arc::make_mut(bytes).get_mut(from as usize..to as usize) {
                    bytes.fill(0);
                }
            }
        }
    }
}

impl FileState {
    /// The visible state.
    pub(super) fn now(&self) -> &Image {
        &self.now
    }

    /// Fills `buf`, or returns `false` if the file is too short.
    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> bool {
        let fits = offset.checked_add(buf.len() as u64).is_some_and(|end| end <= self.now.len);
        if fits {
            self.now.read(buf, offset);
        }
        fits
    }

    /// The bytes that writing or allocating this range would add.
    pub(super) fn missing_bytes(&self, offset: u64, len: u64) -> u64 {
        let pages = offset / PAGE..offset.saturating_add(len).div_ceil(PAGE);
        let allocated = self.now.pages.range(pages.clone()).count() as u64;
        (pages.end.saturating_sub(pages.start)).saturating_sub(allocated) * PAGE
    }

    pub(super) fn write(&mut self, data: &[u8], offset: u64) -> Result<()> {
        offset.checked_add(data.len() as u64).ok_or(Error::FileTooLarge)?;
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let start = (at % PAGE) as usize;
            let (head, tail) = rest.split_at(rest.len().min(PAGE as usize - start));
            let bytes = match <&Page>::try_from(head) {
                Ok(whole) if whole.iter().all(|b| *b == 0) => Piece::Whole(ZEROS.clone()),
                Ok(whole) => Piece::Whole(Arc::new(*whole)),
                Err(_) => Piece::Part(head.into()),
            };
            self.change(Change::Write { page: at / PAGE, start, bytes });
            at += head.len() as u64;
            rest = tail;
        }
        Ok(())
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.change(Change::SetLen(len));
    }

    pub(super) fn allocate(&mut self, offset: u64, len: u64) -> Result<()> {
        offset.checked_add(len).ok_or(Error::FileTooLarge)?;
        self.change(Change::Allocate { offset, len });
        Ok(())
    }

    pub(super) fn punch(&mut self, offset: u64, len: u64) {
        self.change(Change::Punch { offset, len });
    }

    fn change(&mut self, change: Change) {
        self.now.apply(&change);
        self.pending.push(change);
    }

    /// Makes all changes durable. Returns `false` if an injected failure has lost the writes.
    pub(super) fn sync(&mut self) -> bool {
        let fails = std::mem::take(&mut self.fails);
        if fails {
            self.pending.retain(|change| !matches!(change, Change::Write { .. }));
            self.lost = true;
        }
        for change in self.pending.drain(..) {
            self.durable.apply(&change);
        }
        !fails
    }

    /// Makes the next sync fail. The lost writes remain visible.
    pub(super) fn fail_sync(&mut self) {
        self.fails = true;
    }

    /// Drops lost writes from the visible state, as evicting the page cache would.
    pub(super) fn reread(&mut self) {
        if std::mem::take(&mut self.lost) {
            self.now = self.durable.clone();
            self.pending.iter().for_each(|change| self.now.apply(change));
        }
    }

    /// Silently corrupts one byte on the device.
    pub(super) fn damage(&mut self, offset: u64, mask: u8) {
        for image in [&mut self.now, &mut self.durable] {
            let mut byte = [0];
            image.read(&mut byte, offset);
            let (page, start) = (offset / PAGE, (offset % PAGE) as usize);
            let bytes = Piece::Part(Box::new([byte.first().copied().unwrap_or(0) ^ mask]));
            image.apply(&Change::Write { page, start, bytes });
        }
    }

    /// The state after a power cut: the durable state plus some of the later changes, in order. Length changes,
    /// allocations and holes go through the file system's journal, so a prefix of those survives. Any subset of the
    /// written pages survives.
    pub(super) fn cut(&self, random: &mut fastrand::Rng) -> FileState {
        let mut left = self.durable.clone();
        let journal = |change: &Change| !matches!(change, Change::Write { .. });
        let journaled = self.pending.iter().filter(|change| journal(change)).count() as u64;
        let mut journal_left = random.u64(..=journaled);
        let percent = match random.u64(..=4) {
            0 => 0,
            1 => 100,
            2 => 10,
            3 => 50,
            _ => 90,
        };
        for change in &self.pending {
            let keep = match (journal(change), journal_left) {
                (true, 0) => false,
                (true, _) => {
                    journal_left -= 1;
                    true
                }
                (false, _) => random.u64(..=99) < percent,
            };
            if keep {
                left.apply(change);
            }
        }
        FileState { now: left.clone(), durable: left, ..FileState::default() }
    }
}
