//! Replies to READDIR and READDIRPLUS.

use std::ops::ControlFlow;

use nexus_fuse_transport::{Entry, Header, Listing, ListingEntry};
use nexus_kernel::Result;
use nexus_kernel::fs::DirEntry;
use nexus_kernel::vfs::Handle;

use super::{FuseHandler, names};
use crate::adapter::coherence::{CACHED_TTL, CachedName};
use crate::adapter::translate::context;

impl FuseHandler {
    /// Fills `out` with the entries after `cookie`, and returns how many bytes they take.
    pub(super) fn list(
        &self,
        header: &Header,
        handle: Handle,
        cookie: u64,
        with_attr: bool,
        out: &mut [u8],
    ) -> Result<usize> {
        let (dir, ctx) = (self.view.node(header.node), &context(header));
        let (mut listing, since) = (Listing::new(out), self.invalidator.now());
        let mut add = |entry: &DirEntry, next: u64| {
            let (file, mode) = (self.view.listed(dir, entry), entry.kind.mode_bits());
            let line = ListingEntry { name: &entry.name, ino: self.shown_ino(file), next, mode };
            let added = match &entry.attr {
                _ if !with_attr => listing.add(&line),
                Some(attr) => {
                    let ttl = names::limit_ttl(self, dir, &entry.name, file, self.ttl(attr, since, false));
                    let node = self.view.fuse_id(file);
                    let added = listing.add_plus(&line, &Entry { node, attr: self.shown(attr), ttl });
                    if added {
                        self.lookups.add(node);
                        // A patch that has come since the TTL was chosen may not have seen this count.
                        let is_kept = ttl == CACHED_TTL || self.kind.is_tracked() && !ttl.is_zero();
                        if !ttl.is_zero() && self.patches.may_have_changed(since)
                            || is_kept && self.invalidator.has_changed(node, since)
                        {
                            self.invalidate_attributes(file);
                            if is_kept {
                                self.view_cache
                                    .names()
                                    .queue(CachedName { dir: header.node, name: Box::from(&*entry.name) });
                            }
                        }
                    }
                    added
                }
                None => listing.add_plus(&line, &Entry::unknown(line.ino, mode)),
            };
            if added { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let Some(cookies) = self.narrowing.cookies_of(dir) else {
            self.fs.readdir(ctx, dir, handle, cookie, with_attr, &mut |entry| add(&entry, entry.cookie))?;
            return Ok(listing.len());
        };
        // A 32-bit cookie depends on the next entry, so each entry is held back until that one has been read.
        let mut held: Option<DirEntry> = None;
        let (mut after, mut flow) = (cookies.position(cookie)?, ControlFlow::Continue(()));
        while flow.is_continue() {
            let before = after;
            self.fs.readdir(ctx, dir, handle, before, with_attr, &mut |next| {
                after = next.cookie;
                if let Some(entry) = held.replace(next) {
                    flow = add(&entry, cookies.cookie(entry.cookie, Some(after)));
                }
                flow
            })?;
            if after == before {
                let _ = held.take().map(|last| add(&last, cookies.cookie(last.cookie, None)));
                break;
            }
        }
        Ok(listing.len())
    }
}
