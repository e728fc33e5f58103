//! An [`Attached`] bucket as a session serves it: requests unpacked, replies packed.

use std::sync::Arc;

use bytes::Bytes;
use nexus_fuse_transport::abi::{fopen, init};
use nexus_fuse_transport::{
    Answer, Bulk, Entry, Errno, Forget, FsStat, Handler, Header, Listing, ListingEntry, Opened, Operation, Settings,
};
use nexus_kernel::interrupt::let_go_on;
use nexus_kernel::{Error, Result};

use super::attached::{Attached, join};
use super::listing::{FIRST, Row};
use super::opener::Opener;
use super::tree::Found;

/// The extended attribute with an object's ETag.
const ETAG: &[u8] = b"user.nexus.etag";
/// The one with the bytes that are only on this disk, as the volume's own files have it.
const PENDING: &[u8] = b"nexus.pending";
const O_EXCL: u32 = 0o200;
const O_TRUNC: u32 = 0o1000;
const O_WRONLY: u32 = 1;
const O_ACCMODE: u32 = 3;
const S_IFMT: u32 = 0o170_000;
const S_IFREG: u32 = 0o100_000;
const DIR: u32 = 0o040_000;
/// Blocks that statfs(2) tells of: a bucket has no end.
const BLOCKS: u64 = 1 << 40;

type NameChange<T> = fn(&Attached, u64, &[u8]) -> Result<T>;

/// What a session hands its requests to.
pub struct Served(pub Arc<Attached>);

impl Attached {
    /// What to ask of the kernel.
    pub fn settings() -> Settings {
        let wanted = init::ASYNC_READ
            | init::PARALLEL_DIROPS
            | init::DO_READDIRPLUS
            | init::READDIRPLUS_AUTO
            | init::AUTO_INVAL_DATA;
        Settings { wanted, ..Settings::default() }
    }

    fn entry(&self, id: u64) -> Result<Entry> {
        Ok(Entry { node: id, attr: self.attr(id)?, ttl: self.ttl(id) })
    }

    /// Makes a change, which goes on if its caller is killed.
    fn apart<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let fs = self.clone();
        let_go_on(move || change(&fs)).unwrap_or(Err(Error::Interrupted))
    }

    /// The same for one of a name in a directory.
    fn apart_at<T: Send + 'static>(self: &Arc<Self>, parent: u64, name: &[u8], change: NameChange<T>) -> Result<T> {
        let name = name.to_vec();
        self.apart(move |fs| change(fs, parent, &name))
    }

    /// FSYNC and FLUSH tell whether the bucket has the file; if not, it is kept before they return.
    fn sync(self: &Arc<Self>, id: u64) -> Result<()> {
        if !self.is_dirty(id) {
            return Ok(());
        }
        self.apart(move |fs| fs.commit(id)).or_else(|error| self.keep(id, &error).and(Err(error)))
    }

    fn answer(self: &Arc<Self>, header: &Header, operation: Operation<'_>) -> Result<Answer> {
        let (node, ttl) = (header.node, self.view.refresh);
        let done = |()| Answer::Done;
        let named = |name, change: NameChange<u64>| self.apart_at(node, name, change);
        match operation {
            Operation::Lookup { name } => Ok(match self.lookup(node, name)? {
                Some((id, attr)) => Answer::Entry(Entry { node: id, attr, ttl: self.ttl(id) }),
                None => Answer::Entry(Entry { ttl, ..Entry::default() }),
            }),
            // For a read(2), which is of the state that was opened whatever the bucket has now.
            Operation::Getattr { handle: Some(_) } => self.attr(node).map(|attr| Answer::Attr(attr, self.ttl(node))),
            Operation::Getattr { .. } => self.getattr(node).map(|attr| Answer::Attr(attr, self.ttl(node))),
            Operation::Statx { .. } => self.getattr(node).map(|attr| Answer::Statx(attr, self.ttl(node))),
            Operation::Setattr(set) => {
                let apply = || self.apart(move |fs| fs.setattr(node, &set)).map(|attr| Answer::Attr(attr, ttl));
                match set.handle.filter(|_| set.size.is_some()) {
                    Some(handle) => self.change(handle, header.pid, set.size, apply),
                    None => apply(),
                }
            }
            Operation::Mknod { mode, .. } if mode & S_IFMT != S_IFREG => Err(Error::NotPermitted),
            Operation::Mknod { name, .. } => self.entry(named(name, Attached::create_new)?).map(Answer::Entry),
            Operation::Mkdir { name, .. } => self.entry(named(name, Attached::mkdir)?).map(Answer::Entry),
            Operation::Create { name, flags, .. } => {
                let opener = Opener::of(header.pid);
                // O_EXCL claims the name with an empty object, which only a lock needs.
                let claims = flags & O_EXCL != 0 && !opener.is_copy_tool;
                let (id, handle) = match claims {
                    false => self.create(node, name, flags & (O_TRUNC | O_EXCL) != 0)?,
                    true => named(name, Attached::create_new).and_then(|id| Ok((id, self.enter_open(id, true)?)))?,
                };
                self.note_opener(handle, opener, flags & O_ACCMODE == O_WRONLY, self.is_dirty(id));
                Ok(Answer::Created(self.entry(id)?, Opened { handle, flags: 0 }))
            }
            Operation::Unlink { name } => self.apart_at(node, name, Attached::unlink).map(done),
            Operation::Rmdir { name } => self.apart_at(node, name, Attached::rmdir).map(done),
            Operation::Rename { name, new_parent, new_name, flags } => {
                let (name, new_name) = (name.to_vec(), new_name.to_vec());
                self.apart(move |fs| fs.rename(node, &name, new_parent, &new_name, flags)).map(done)
            }
            Operation::Open { flags, .. } => {
                let handle = self.open(node, flags & O_ACCMODE != 0)?;
                if flags & O_ACCMODE != 0 {
                    self.note_opener(handle, Opener::of(header.pid), flags & O_ACCMODE == O_WRONLY, false);
                }
                let flags = if self.has_pages(node, handle) { fopen::KEEP_CACHE } else { 0 };
                Ok(Answer::Opened(Opened { handle, flags }))
            }
            Operation::Write { handle, offset, data, .. } => {
                self.change(handle, header.pid, None, || self.write(node, offset, data)).map(Answer::Written)
            }
            Operation::Flush { handle, .. } if !self.ends_writing(node, handle, header.pid) => Ok(Answer::Done),
            Operation::Flush { .. } | Operation::Fsync { .. } => self.sync(node).map(done),
            Operation::Release { handle, .. } => {
                self.release(node, handle);
                Ok(Answer::Done)
            }
            Operation::Opendir { .. } => Ok(Answer::Opened(Opened { handle: self.opendir(node)?, flags: 0 })),
            Operation::Releasedir { handle } => {
                self.listings.lock().remove(&handle);
                Ok(Answer::Done)
            }
            Operation::Fsyncdir { .. } | Operation::Syncfs | Operation::Destroy => Ok(Answer::Done),
            Operation::Statfs => Ok(Answer::Statfs(FsStat {
                blocks: BLOCKS,
                bfree: BLOCKS,
                bavail: BLOCKS,
                files: BLOCKS,
                ffree: BLOCKS,
                bsize: 4096,
                namelen: 255,
            })),
            Operation::Getxattr { name: ETAG, size } => fit(self.etag(node)?.ok_or(Error::NoAttribute)?.into(), size),
            Operation::Getxattr { name: PENDING, size } => {
                let bytes = if self.is_dirty(node) { self.attr(node)?.size } else { 0 };
                fit(bytes.to_string().into(), size)
            }
            Operation::Getxattr { .. } => Err(Error::NoAttribute),
            Operation::Listxattr { size } => {
                let list = self.etag(node)?.map(|_| [ETAG, b"\0"].concat()).unwrap_or_default();
                fit(list.into(), size)
            }
            Operation::Symlink { .. } | Operation::Link { .. } => Err(Error::NotPermitted),
            Operation::Readlink => Err(Error::Invalid),
            Operation::Tmpfile { .. }
            | Operation::Setxattr(_)
            | Operation::Removexattr { .. }
            | Operation::Fallocate(_)
            | Operation::CopyFileRange(_) => Err(Error::NotSupported),
            Operation::Ioctl { .. } | Operation::GetFileAttr(_) | Operation::SetFileAttr(_) => {
                Ok(Answer::Error(Errno::ENOTTY))
            }
            // What the kernel does itself once it is told that nobody here does.
            Operation::Lseek { .. }
            | Operation::Access { .. }
            | Operation::Getlk(_)
            | Operation::Setlk { .. }
            | Operation::Unknown => Ok(Answer::Error(Errno::ENOSYS)),
        }
    }

    fn etag(&self, id: u64) -> Result<Option<String>> {
        self.getattr(id)?;
        Ok(match self.node(id)?.found {
            Found::File(info) if !self.is_dirty(id) => info.etag,
            _ => None,
        })
    }

    fn list(&self, node: u64, handle: u64, offset: u64, plus: bool, out: &mut [u8]) -> Result<usize> {
        let listing = self.listings.lock().get(&handle).cloned().ok_or(Error::Stale)?;
        let mut listing = listing.lock();
        let mut reply = Listing::new(out);
        let mut position = offset;
        let parent = self.tree.lock().number_of(listing.key.rsplit_once('/').map_or("", |(parent, _)| parent));
        for (at, name, ino) in [(0, ".".as_bytes(), node), (1, b"..", parent)] {
            if position == at {
                position = at + 1;
                let line = ListingEntry { name, ino, next: position, mode: DIR };
                let dot = Entry::unknown(ino, DIR);
                let added = if plus { reply.add_plus(&line, &dot) } else { reply.add(&line) };
                if !added {
                    return Ok(reply.len());
                }
            }
        }
        let prefix = if listing.key.is_empty() { String::new() } else { format!("{}/", listing.key) };
        loop {
            let dir = listing.key.clone();
            let fetch = |token| self.line.page(&dir, &prefix, token);
            // What is there already is told before an error is.
            let (row, next) = match listing.at(position.max(FIRST), fetch) {
                Ok(Some(found)) => found,
                Ok(None) => break,
                Err(_) if !reply.is_empty() && position > 2 => break,
                Err(error) => return Err(error),
            };
            if !self.add(&listing.key, row, next, plus, &mut reply)? {
                break;
            }
            position = next;
        }
        Ok(reply.len())
    }

    fn add(&self, dir: &str, row: Row, next: u64, plus: bool, reply: &mut Listing<'_>) -> Result<bool> {
        let mode = if row.found == Found::Dir { DIR } else { S_IFREG };
        let key = join(dir, &row.name);
        let line = |ino| ListingEntry { name: row.name.as_bytes(), ino, next, mode };
        let ino = self.tree.lock().number_of(&key);
        if !plus {
            return Ok(reply.add(&line(ino)));
        }
        let known = self.line.known.lock().get(&key, self.view.refresh);
        let Some((found, seen)) = known.filter(|_| !self.keeps_mtime) else {
            // The page is from long ago, from before a change, or lacks the time: the kernel asks if it wants to know more.
            return Ok(reply.add_plus(&line(ino), &Entry::unknown(ino, mode)));
        };
        let id = self.tree.lock().enter(&key, found, seen);
        let added = reply.add_plus(&line(id), &self.entry(id)?);
        if !added {
            self.tree.lock().forget(id, 1);
        }
        Ok(added)
    }
}

impl Handler for Served {
    fn call(&self, header: &Header, operation: Operation<'_>) -> Answer {
        let _at = self.0.requests.enter(header.unique, header.pid);
        self.0.answer(header, operation).unwrap_or_else(|error| Answer::Error(failed(header, &error)))
    }

    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> std::result::Result<usize, Errno> {
        let _at = self.0.requests.enter(header.unique, header.pid);
        let filled = match bulk {
            Bulk::Read { handle, offset, .. } => self.0.read(header.node, handle, offset, out),
            Bulk::Readdir { handle, offset, .. } => self.0.list(header.node, handle, offset, false, out),
            Bulk::Readdirplus { handle, offset, .. } => self.0.list(header.node, handle, offset, true, out),
        };
        filled.map_err(|error| failed(header, &error))
    }

    fn forget(&self, forgotten: &[Forget]) {
        let mut tree = self.0.tree.lock();
        for forget in forgotten {
            tree.forget(forget.node, forget.lookups);
        }
    }

    fn interrupt(&self, unique: u64) {
        self.0.requests.interrupt(unique);
    }
}

fn failed(header: &Header, error: &Error) -> Errno {
    if matches!(error, Error::Io(_) | Error::Unavailable(_) | Error::Corrupt(_)) {
        tracing::warn!("{} in an attached bucket failed: {error}", header.name());
    }
    Errno::new(error.errno() as i32)
}

/// Fits an attribute's value to the caller's buffer.
fn fit(value: Bytes, size: u32) -> Result<Answer> {
    match size as usize {
        0 => Ok(Answer::XattrSize(value.len() as u32)),
        size if value.len() <= size => Ok(Answer::Data(value)),
        _ => Err(Error::Range),
    }
}
