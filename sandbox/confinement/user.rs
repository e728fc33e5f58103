//! [`User`]: the Unix user of a command, and the files that name it.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::path::Path;

use nix::unistd::{Gid, Group, Uid, getgrouplist, getgroups, setfsuid, setgroups, setresgid, setresuid};
use rustix::fs::{Access, AtFlags, CWD};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use crate::FileCopy;

const USERS_FILE: &str = "/etc/passwd";
const GROUPS_FILE: &str = "/etc/group";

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

    /// The user of this process.
    pub(crate) fn current() -> User {
        User { uid: Uid::effective().as_raw(), gid: Gid::effective().as_raw(), groups: getgroups().unwrap_or_default() }
    }

    /// Copies of the account files with the entries that a directory service has for this user. The sandbox hides the
    /// service's socket, which would also answer for everybody else, and resolve host names.
    pub(crate) fn account_files(&self) -> Vec<FileCopy> {
        let account = || nix::unistd::User::from_uid(self.uid.into()).ok().flatten();
        let users = with_entries(USERS_FILE, [self.uid].into(), |uid| {
            let account = account()?;
            let texts =
                [account.gecos.to_string_lossy(), account.dir.to_string_lossy(), account.shell.to_string_lossy()];
            Some(format!(
                "{}:x:{uid}:{}:{}",
                field(&account.name),
                account.gid,
                texts.map(|text| field(&text)).join(":")
            ))
        });
        let member = LazyCell::new(|| account().map(|account| field(&account.name)).unwrap_or_default());
        let gids = self.groups.iter().map(|gid| gid.as_raw()).chain([self.gid]).collect();
        let groups = with_entries(GROUPS_FILE, gids, |gid| {
            Some(format!("{}:x:{gid}:{}", field(&Group::from_gid(gid.into()).ok()??.name), *member))
        });
        users.into_iter().chain(groups).collect()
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

/// A copy of an account file with a line for each of `ids` that it lacks, if there are any.
fn with_entries(path: &str, mut ids: BTreeSet<u32>, look_up: impl Fn(u32) -> Option<String>) -> Option<FileCopy> {
    let mut content = std::fs::read(path).ok()?;
    for line in String::from_utf8_lossy(&content).lines() {
        if let Some(id) = line.split(':').nth(2).and_then(|id| id.parse::<u32>().ok()) {
            ids.remove(&id);
        }
    }
    let lines: Vec<_> = ids.into_iter().filter_map(look_up).collect();
    if lines.is_empty() {
        return None;
    }
    if !content.ends_with(b"\n") {
        content.push(b'\n');
    }
    content.extend((lines.join("\n") + "\n").bytes());
    Some(FileCopy { path: path.into(), content })
}

/// Removes the separators of an account file from a text.
fn field(text: &str) -> String {
    text.replace([':', '\n'], " ")
}

/// Whether the command will have `access` to a path. This process must have the command's groups.
pub(crate) fn may_access(user: Option<&User>, path: &Path, access: Access) -> rustix::io::Result<bool> {
    let (own, own_uid) = (capabilities(None)?, Uid::effective());
    setfsuid(user.map_or(own_uid, |user| user.uid.into()));
    set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..own })?;
    let is_allowed = rustix::fs::accessat(CWD, path, access, AtFlags::EACCESS).is_ok();
    setfsuid(own_uid);
    set_capabilities(None, own).map(|()| is_allowed)
}
