//! Lists a real directory with its claims and substitutes, and without its secrets.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_history::rules::path::file_name;
use nexus_hostfs::parts::with_cookies;
use nexus_kernel::fs::DirEntry;
use nexus_kernel::vfs::{DirSink, is_attached};
use nexus_kernel::{FileId, RequestContext, Result};

use super::{Descriptor, HoldingFs};
use crate::change::bytes;
use crate::overlay::Cover;
use crate::path_fs::{is_dot, read_entries};

impl HoldingFs {
    pub(super) fn list_real(
        &self,
        ctx: &RequestContext,
        open: Descriptor,
        mut cookie: u64,
        with_attr: bool,
        sink: &mut DirSink<'_>,
    ) -> Result<()> {
        let known = self.listings.lock().get(&open).cloned();
        let snapshot = match known {
            Some(snapshot) if cookie != 0 => snapshot,
            _ => self.snapshot(open)?,
        };
        self.listings.lock().insert(open, snapshot.clone());
        if let Some(entries) = snapshot {
            let passed = entries.partition_point(|entry| entry.cookie <= cookie);
            let _ = entries.iter().skip(passed).try_for_each(|entry| sink(entry.clone()));
            return Ok(());
        }
        // A call that passes nothing marks the end, so it must go on past pages of secrets.
        loop {
            let start = cookie;
            let mut has_passed = false;
            let mut failure = Ok(());
            self.view.readdir(ctx, open.file, open.handle, start, with_attr, &mut |entry| {
                cookie = entry.cookie;
                let mut reference = entry.attr.map(|attr| attr.node);
                match self.listed(open.file, entry) {
                    Ok(Some(shown)) => {
                        if shown.attr.is_some() {
                            reference = None;
                        }
                        has_passed = true;
                        sink(shown)?;
                    }
                    Ok(None) => {}
                    Err(error) => {
                        failure = Err(error);
                        return ControlFlow::Break(());
                    }
                }
                if let Some(file) = reference
                    && is_attached(file)
                {
                    self.view.forget(file, 1);
                }
                ControlFlow::Continue(())
            })?;
            if has_passed || failure.is_err() || cookie == start {
                // After a failure, the next call meets it again.
                return if has_passed { Ok(()) } else { failure };
            }
        }
    }

    /// Returns an entry of the view as the run sees it, if it does.
    fn listed(&self, dir: FileId, entry: DirEntry) -> Result<Option<DirEntry>> {
        if is_dot(&entry.name) {
            return Ok(Some(entry));
        }
        let rules = self.guard().below(dir, &entry.name)?;
        if self.overlay.is_ordinary(&rules) {
            return Ok(Some(entry));
        }
        let _turn = self.overlay.enter()?;
        Ok(match self.overlay.cover(dir, &rules)? {
            Cover::Real if rules.is_secret() => None,
            Cover::Real => Some(DirEntry { attr: None, ..entry }),
            Cover::Withheld => None,
            Cover::Claimed(claim) => {
                self.entry_of(&entry.name, &claim.slot)?.map(|own| DirEntry { cookie: entry.cookie, ..own })
            }
        })
    }

    fn entry_of(&self, name: &[u8], slot: &str) -> Result<Option<DirEntry>> {
        let files = &self.overlay.files;
        let Some(found) = files.child(files.root, slot.as_bytes())? else { return Ok(None) };
        Ok(Some(DirEntry {
            cookie: 0,
            node: found.id(),
            kind: found.attr.inode.kind,
            name: Bytes::copy_from_slice(name),
            attr: None,
        }))
    }

    /// All entries of a directory in which the run has changed a claimed name. The view has no cookies for those.
    fn snapshot(&self, open: Descriptor) -> Result<Option<Arc<[DirEntry]>>> {
        if self.overlay.claims.read().is_empty() {
            return Ok(None);
        }
        let _turn = self.overlay.enter()?;
        let Ok(rules) = self.guard().below(open.file, b"") else { return Ok(None) };
        let mut claims = self.overlay.claims.read().in_directory(&rules.path());
        claims.retain(|claim| claim.substitute_of.is_none());
        if claims.is_empty() {
            return Ok(None);
        }
        let mut entries = Vec::new();
        for entry in read_entries(&*self.view, open.file, open.handle)? {
            entries.extend(self.listed(open.file, entry)?);
        }
        let listed: std::collections::HashSet<_> = entries.iter().map(|entry| entry.name.clone()).collect();
        for claim in claims {
            let name = file_name(bytes(&claim.path));
            if !listed.contains(name) {
                entries.extend(self.entry_of(name, &claim.slot)?);
            }
        }
        let entries = with_cookies(entries, |entry| &entry.name);
        Ok(Some(entries.into_iter().map(|(cookie, entry)| DirEntry { cookie, ..entry }).collect()))
    }
}
