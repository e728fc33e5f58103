//! Replies to READDIR and READDIRPLUS.

use std::ops::ControlFlow;

use nexus_fuse_transport::{Attr, Entry, Listing, ListingEntry};
use nexus_kernel::Result;
use nexus_kernel::fs::DirEntry;

use super::super::view::{LONG_TTL, NAME_TTL};
use super::Served;

impl Served {
    /// Fills `out` with the entries after `cookie`, and returns how many bytes they take.
    pub(super) fn list(&self, node: u64, cookie: u64, with_attr: bool, out: &mut [u8]) -> Result<usize> {
        let mut listing = Listing::new(out);
        let since = self.now();
        let mut add = |entry: &DirEntry, id: u64, attr: Option<Attr>, next: u64| {
            let mode = entry.kind.mode_bits();
            let line = ListingEntry { name: &entry.name, ino: self.shown_ino(id), next, mode };
            let added = match attr {
                _ if !with_attr => listing.add(&line),
                Some(attr) => {
                    // Of what it is listed the kernel does not know whether it was told of a change meanwhile.
                    let ttl = if self.is_shared() { self.ttl(&attr, since, false).min(NAME_TTL) } else { LONG_TTL };
                    let added = listing.add_plus(&line, &Entry { node: attr.ino, attr: self.shown(attr), ttl });
                    if added {
                        self.references.add(attr.ino);
                    }
                    added
                }
                None => listing.add_plus(&line, &Entry::unknown(line.ino, mode)),
            };
            if added { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let Some(cookies) = &self.cookies32 else {
            self.adapter.list(node, cookie, with_attr, &mut |entry, id, attr| add(entry, id, attr, entry.cookie))?;
            return Ok(listing.len());
        };
        // A 32-bit cookie depends on the next entry, so each entry is held back until that one has been read.
        let mut held: Option<(DirEntry, u64, Option<Attr>)> = None;
        let (mut after, mut flow) = (cookies.position(cookie)?, ControlFlow::Continue(()));
        while flow.is_continue() {
            let before = after;
            self.adapter.list(node, before, with_attr, &mut |next, id, attr| {
                after = next.cookie;
                if let Some((entry, id, attr)) = held.replace((next.clone(), id, attr)) {
                    flow = add(&entry, id, attr, cookies.cookie(entry.cookie, Some(next.cookie)));
                }
                flow
            })?;
            if after == before {
                let _ = held.take().map(|(last, id, attr)| add(&last, id, attr, cookies.cookie(last.cookie, None)));
                break;
            }
        }
        Ok(listing.len())
    }
}
