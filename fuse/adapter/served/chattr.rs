//! Replies to the ioctls of chattr(1) and lsattr(1).

use nexus_fuse_transport::{Answer, FileAttr, FileAttrFormat, Header};
use nexus_kernel::model::Protection;
use nexus_kernel::{Error, Result};

use super::Served;

impl Served {
    pub(super) fn get_file_attr(&self, node: u64, format: FileAttrFormat) -> Result<Answer> {
        let (fs, node) = self.adapter.resolve(node);
        let Protection { immutable, append_only } = fs.getattr(node)?.inode.protection();
        Ok(FileAttr { immutable, append_only, others: false }.reply(format))
    }

    pub(super) fn set_file_attr(&self, header: &Header, attr: FileAttr) -> Result<Answer> {
        if attr.others {
            return Err(Error::NotSupported);
        }
        let (fs, node) = self.adapter.resolve(header.node);
        let (inode, wanted) =
            (fs.getattr(node)?.inode, Protection { immutable: attr.immutable, append_only: attr.append_only });
        if inode.protection() == wanted {
            return Ok(FileAttr::accepted());
        }
        // Linux checks CAP_LINUX_IMMUTABLE only since 5.13.
        if header.uid != 0 {
            return Err(Error::NotPermitted);
        }
        // What programs have written through mappings would be refused afterwards.
        if wanted.is_set() && !inode.is_dir() && !self.writeback.force(header.node, 0..inode.size) {
            return Err(Error::Busy);
        }
        fs.set_protection(node, wanted)?;
        if self.adapter.options().sync_attributes {
            fs.fsync(node, false)?;
        }
        // Linux does not know that ctime has changed.
        self.notices.changed(std::iter::once(header.node), false);
        Ok(FileAttr::accepted())
    }
}
