//! [`SavedHandler`]: what Linux holds through one connection, for the process that takes the connection over.

use std::sync::Arc;

use nexus_kernel::vfs::{Handle, OpenFile, OpenFlags, is_attached};
use nexus_kernel::{FileId, RequestContext, Result, ZoneIndex};
use serde::{Deserialize, Serialize};

use super::FuseHandler;
use crate::adapter::coherence::SavedNames;
use crate::adapter::readdir32::Table;
use crate::adapter::{Outdated, patch};

/// Where the ids of the files are that a view adds for skills.
const SKILLS_INDEX: ZoneIndex = ZoneIndex(u16::MAX);

/// The next release reads this: see [`crate::restart::VERSION`].
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedHandler {
    pub(super) alias_prefix: String,
    /// Linux remembers this, whatever the options are by now.
    pub(super) skips_open: bool,
    pub(super) node_salt: u64,
    pub(super) node_key: u64,
    /// Node ids and their counts.
    lookups: Vec<(u64, u64)>,
    handles: Vec<SavedHandle>,
    zones: Vec<ZoneIndex>,
    /// Requests whose callers were signalled. A postponed one may be among them.
    interrupts: Vec<u64>,
    cookies32: Option<Table>,
    snapshot_inos: Vec<(u64, u64)>,
    names: SavedNames,
    replay_thread: Option<u32>,
}

#[derive(Serialize, Deserialize)]
struct SavedHandle {
    handle: Handle,
    file: FileId,
    is_dir: bool,
    read: bool,
    write: bool,
    append: bool,
}

impl SavedHandler {
    /// Fails if an open file could not be restored as it is.
    pub(crate) fn check(handler: &FuseHandler) -> std::result::Result<(), &'static str> {
        for (handle, OpenFile { file, flags, .. }) in handler.open_files.all() {
            if file.zone() == SKILLS_INDEX {
                return Err("a file of a skill is open");
            }
            // A file of the volume expires only if it stands for a held one.
            if nexus_server::runs::Runs::is_held_file(file)
                || !is_attached(file)
                    && handler.volume.is_some()
                    && handler.policy(file) == nexus_kernel::vfs::CachePolicy::UNCACHED
            {
                return Err("a held file is open");
            }
            let volume = handler.volume.as_ref().filter(|_| flags.write && !is_attached(file));
            if volume.is_some_and(|fs| fs.handover().has_unreported_error(file, handle)) {
                return Err("an open file has a write error that its program has not seen yet");
            }
        }
        Ok(())
    }

    /// Sends the queued invalidations of a paused connection, and returns its state.
    pub(crate) fn of(handler: &FuseHandler) -> SavedHandler {
        handler.invalidator.send_queued();
        handler.await_leases();
        let save = |(handle, OpenFile { file, flags, is_dir })| SavedHandle {
            handle,
            file,
            is_dir,
            read: flags.read,
            write: flags.write,
            append: flags.append,
        };
        SavedHandler {
            alias_prefix: handler.aliases.prefix().to_owned(),
            skips_open: handler.kind.skips_open(),
            node_salt: handler.view.salt(),
            node_key: handler.view.connection_key,
            lookups: handler.lookups.counts(),
            handles: handler.open_files.all().into_iter().map(save).collect(),
            zones: handler.sinks.zones(),
            interrupts: handler.interrupts.save(),
            cookies32: handler.narrowing.save_cookies(),
            snapshot_inos: handler.narrowing.save_snapshot_inos(),
            names: handler.view_cache.names().save(),
            replay_thread: handler.replay.thread(),
        }
    }

    /// Gives a new handler the references and open files of the old one.
    pub(crate) fn restore(self, handler: &FuseHandler) -> Result<()> {
        self.lookups.into_iter().for_each(|(node, count)| handler.lookups.set(node, count));
        self.zones.into_iter().for_each(|zone| drop(handler.sink(zone)));
        handler.interrupts.restore(self.interrupts);
        handler.narrowing.restore(self.cookies32, self.snapshot_inos);
        handler.view_cache.names().restore(self.names);
        if let Some(thread) = self.replay_thread {
            handler.replay.set_thread(thread);
        }
        for SavedHandle { handle, file, is_dir, read, write, append } in self.handles {
            let (mut ctx, flags) = (RequestContext::ROOT, OpenFlags { read, write, append, ..OpenFlags::default() });
            ctx.reopens = Some(handle);
            if is_dir {
                handler.open_files.restore_directory(file, handle, flags);
            } else {
                handler.track(file, flags, handler.fs.open(&ctx, file, flags)?)?;
            }
        }
        Ok(())
    }

    /// Invalidates what Linux has cached of replicated zones, whose changes no process has reported in between.
    pub(crate) fn invalidate_zones(handler: &Arc<FuseHandler>) {
        if handler.kind.is_plain() {
            return;
        }
        let mut nodes = handler.lookups.all();
        nodes.retain(|node| handler.is_replicated(*node));
        handler.invalidator.changed(nodes.iter().copied(), true);
        nodes.retain(|node| handler.open_files.is_open(handler.view.node(*node)));
        if !nodes.is_empty() {
            patch::drop_pages(handler.clone(), nodes.into_iter().map(Outdated::Pages).collect());
        }
    }
}
