//! [`ConnectionKind`]: what a connection serves, and which features of FUSE it therefore uses. None of it ever changes.

use nexus_fuse_transport::Settings;
use nexus_fuse_transport::abi::init;
use nexus_kernel::vfs::CachePolicy;
use nexus_kernel::{FileSystem, NexusFs};

use crate::adapter::{Coherence, HandlerOptions, View};

pub(crate) struct ConnectionKind {
    is_plain: bool,
    skips_open: bool,
    is_bucket: bool,
    is_tracked: bool,
    answers_early: bool,
}

impl ConnectionKind {
    pub(crate) fn new(
        fs: &dyn FileSystem,
        volume: Option<&NexusFs>,
        view: &View,
        options: &HandlerOptions,
    ) -> ConnectionKind {
        let is_plain = view.coherence == Coherence::Sole;
        let is_tracked = fs.cache().inode_number(view.root).is_some();
        let is_bucket = matches!(fs.cache().policy(view.root), CachePolicy::Expires { .. })
            && volume.is_none()
            && !options.is_remote;
        ConnectionKind {
            is_plain,
            skips_open: is_plain && !options.note_every_read && !options.writeback,
            is_bucket,
            is_tracked,
            answers_early: !is_plain && !is_bucket && !options.is_remote,
        }
    }

    /// For a connection that is taken over. Linux remembers whether OPEN was refused, whatever the options are by now.
    pub(crate) fn with_skips_open(self, skips_open: bool) -> ConnectionKind {
        ConnectionKind { skips_open, ..self }
    }

    /// Whether this is the fast kind of connection, which serves local files only and leaves locks to Linux.
    pub(crate) fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Whether Linux opens files without asking, and keeps their pages. A file is then in use until its FORGET.
    pub(crate) fn skips_open(&self) -> bool {
        self.skips_open
    }

    /// Whether the connection serves an attached bucket alone.
    pub(crate) fn is_bucket(&self) -> bool {
        self.is_bucket
    }

    /// Whether the connection serves a tracked directory of the host.
    pub(crate) fn is_tracked(&self) -> bool {
        self.is_tracked
    }

    /// Whether the connection can serve replicated zones, whose killed callers get an early reply.
    pub(crate) fn answers_early(&self) -> bool {
        self.answers_early
    }

    /// The capabilities to ask Linux for. `FuseHandler::settings` says why some are left out.
    pub(crate) fn settings(&self, options: &HandlerOptions) -> Settings {
        let mut wanted = init::ASYNC_READ | init::PARALLEL_DIROPS | init::DO_READDIRPLUS | init::READDIRPLUS_AUTO;
        if !self.is_plain {
            wanted |= init::AUTO_INVAL_DATA | init::POSIX_LOCKS | init::FLOCK_LOCKS | init::DIRECT_IO_ALLOW_MMAP;
        }
        if self.is_bucket {
            return Settings { wanted, ..Settings::default() };
        }
        wanted |= init::EXPORT_SUPPORT
            | init::DONT_MASK
            | init::HANDLE_KILLPRIV_V2
            | init::CACHE_SYMLINKS
            | init::ASYNC_DIO
            | init::NO_OPENDIR_SUPPORT
            | init::CREATE_SUPP_GROUP
            | init::HAS_EXPIRE_ONLY;
        if options.writeback {
            wanted |= init::WRITEBACK_CACHE | init::DIRECT_IO_ALLOW_MMAP;
        }
        // This makes Linux check permissions whatever the mount options say. ACLs are stored either way.
        if !options.root_only {
            wanted |= init::POSIX_ACL;
        }
        Settings { wanted, answers_early: self.answers_early, ..Settings::default() }
    }
}
