//! This machine's user and group names, through the name service switch.

use nexus_kernel::ports::owners::IdKind;
use nexus_kernel::{Error, Result};
use nix::errno::Errno;
use nix::unistd::{Group, User};

/// Precedes the number in the name of an id without an account. No account's name can contain it.
const NUMBER_PREFIX: char = ':';

/// The name by which other members know a local id.
pub(super) fn name_of(kind: IdKind, id: u32) -> Result<String> {
    Ok(account(kind, id)?.unwrap_or_else(|| format!("{NUMBER_PREFIX}{id}")))
}

/// The local id for a name. A bare number matches only an id that has no account here either.
pub(super) fn id_of(kind: IdKind, name: &str) -> Result<Option<u32>> {
    if let Some(number) = name.strip_prefix(NUMBER_PREFIX) {
        let Some(id) = number.parse().ok().filter(|id| ![0, u32::MAX].contains(id)) else { return Ok(None) };
        return Ok(account(kind, id)?.is_none().then_some(id));
    }
    found(match kind {
        IdKind::User => User::from_name(name).map(|user| user.map(|user| user.uid.as_raw())),
        IdKind::Group => Group::from_name(name).map(|group| group.map(|group| group.gid.as_raw())),
    })
}

fn account(kind: IdKind, id: u32) -> Result<Option<String>> {
    found(match kind {
        IdKind::User => User::from_uid(id.into()).map(|user| user.map(|user| user.name)),
        IdKind::Group => Group::from_gid(id.into()).map(|group| group.map(|group| group.name)),
    })
}

fn found<T>(result: nix::Result<Option<T>>) -> Result<Option<T>> {
    match result {
        // Some sources report a missing entry as an error; see getpwnam(3).
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        result => result.map_err(|errno| Error::Io(format!("cannot look up a user or group: {errno}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_never_stands_for_a_local_account() {
        assert_eq!(id_of(IdKind::User, "root"), Ok(Some(0)));
        for name in [":0", ":+0", ":4294967295", ":x", "0", "", "ro\0ot"] {
            assert_eq!(id_of(IdKind::User, name), Ok(None), "{name:?}");
        }
        let name = name_of(IdKind::Group, 1_999_999_123).unwrap();
        assert_eq!(id_of(IdKind::Group, &name), Ok(Some(1_999_999_123)));
    }
}
