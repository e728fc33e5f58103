//! Clearing setuid, setgid and capabilities when an unprivileged caller changes a file.

use super::{Caller, NexusFs};
use crate::command::AttrChange;
use crate::error::Result;
use crate::ids::FileId;
use crate::model::FileKind;
use crate::model::mode::{S_ISGID, S_IXGRP};
use crate::vfs::RequestContext;

impl NexusFs {
    /// Clears all privileges before a change whose command cannot do that itself.
    pub(super) fn drop_privileges(&self, ctx: &RequestContext, file: FileId) -> Result<()> {
        if ctx.drops_privileges && self.getattr(file)?.inode.has_privileges() {
            self.setattr(&ctx.caller(), file, &AttrChange { kill_privileges: true, ..AttrChange::default() })?;
            self.drop_bare_setgid(ctx, file)?;
        }
        Ok(())
    }

    /// Clears setgid on a file without group-execute, if the caller is outside its group. Commands clear setgid only
    /// with group-execute, because replicas do not know the caller's groups.
    pub(super) fn drop_bare_setgid(&self, ctx: &RequestContext, file: FileId) -> Result<()> {
        let inode = self.getattr(file)?.inode;
        let is_bare = inode.kind != FileKind::Directory && inode.mode & (S_ISGID | S_IXGRP) == S_ISGID;
        if is_bare && ctx.in_group(inode.gid) != Some(true) {
            let change = AttrChange { mode: Some(inode.mode & !S_ISGID), ..AttrChange::default() };
            self.setattr(&Caller::ROOT, file, &change)?;
        }
        Ok(())
    }
}
