//! Replies to the ioctls of chattr(1) and lsattr(1).

use nexus_fuse_transport::{FileAttr, FileAttrFormat, Reply};
use nexus_kernel::model::Protection;
use nexus_kernel::{Error, FileId, RequestContext, Result};

use super::FuseHandler;

impl FuseHandler {
    pub(super) fn get_file_attr(&self, ctx: &RequestContext, file: FileId, format: FileAttrFormat) -> Result<Reply> {
        let Protection { immutable, append_only } = self.fs.getattr(ctx, file, None)?.inode.protection();
        Ok(FileAttr { immutable, append_only, others: false }.reply(format))
    }

    pub(super) fn set_file_attr(&self, ctx: &RequestContext, file: FileId, attr: FileAttr) -> Result<Reply> {
        if attr.others {
            return Err(Error::NotSupported);
        }
        let inode = self.fs.getattr(ctx, file, None)?.inode;
        let wanted = Protection { immutable: attr.immutable, append_only: attr.append_only };
        if inode.protection() == wanted {
            return Ok(FileAttr::accepted());
        }
        // Linux checks CAP_LINUX_IMMUTABLE only since 5.13.
        if !ctx.is_root() {
            return Err(Error::NotPermitted);
        }
        // A writer would go on filling the page cache, and learn only at close(2) that its writes are refused.
        if wanted.is_set() && !self.dirty_pages.await_no_cached_writers(self.view.fuse_id(file)) {
            return Err(Error::Busy);
        }
        // What programs have written through mappings would be refused afterwards.
        if wanted.is_set() && !inode.is_dir() && !self.dirty_pages.write_back(self.view.fuse_id(file), 0..inode.size) {
            return Err(Error::Busy);
        }
        self.fs.set_protection(ctx, file, wanted)?;
        // Linux does not know that ctime has changed.
        self.invalidate_attributes(file);
        Ok(FileAttr::accepted())
    }
}
