//! [`User`]: another Unix user, as whom root runs a command.

use std::ffi::CString;
use std::path::Path;

use nix::unistd::{Gid, Uid, getgrouplist, setfsuid, setgroups, setresgid, setresuid};
use rustix::fs::{Access, AtFlags, CWD};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

/// A Unix user with its groups.
#[derive(Clone, Debug)]
pub struct User {
    /// The user id.
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    groups: Vec<Gid>,
}

impl User {
    /// The user and group that own nothing.
    pub const NOBODY: User = User { uid: 65534, gid: 65534, groups: Vec::new() };

    /// Looks a user up. One without an account gets the group of [`User::NOBODY`].
    pub fn of(uid: u32) -> User {
        let Ok(Some(account)) = nix::unistd::User::from_uid(uid.into()) else { return User { uid, ..User::NOBODY } };
        let groups = CString::new(account.name).ok().and_then(|name| getgrouplist(&name, account.gid).ok());
        User { uid, gid: account.gid.as_raw(), groups: groups.unwrap_or_default() }
    }

    /// Gives this process the user's groups.
    pub(crate) fn take_groups(&self) -> nix::Result<()> {
        setgroups(&self.groups).and_then(|()| setresgid(self.gid.into(), self.gid.into(), self.gid.into()))
    }

    /// Gives this process the user's id, for good.
    pub(crate) fn take_id(&self) -> nix::Result<()> {
        // Linux takes this value to mean that the id stays as it is.
        let uid = Some(self.uid).filter(|uid| *uid != u32::MAX).ok_or(nix::Error::EINVAL)?.into();
        setresuid(uid, uid, uid)
    }
}

/// Whether the command will have `access` to a path. This process must have the command's groups.
pub fn may_access(user: Option<&User>, path: &Path, access: Access) -> rustix::io::Result<bool> {
    let (own, own_uid) = (capabilities(None)?, Uid::effective());
    setfsuid(user.map_or(own_uid, |user| user.uid.into()));
    set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..own })?;
    let is_allowed = rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS).is_ok();
    setfsuid(own_uid);
    set_capabilities(None, own).map(|()| is_allowed)
}
