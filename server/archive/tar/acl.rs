//! Converts POSIX ACLs between the value of their extended attribute and the text of acl(5).

use nexus_errors::{CodedResult, error};
use nexus_kernel::model::{Acl, AclTag};
use nexus_kernel::util::text::printable;
use nix::unistd::{Group, User};

const PERMISSIONS: [(char, u16); 3] = [('r', 4), ('w', 2), ('x', 1)];
const XATTR_VERSION: u32 = 2;

/// The text of an ACL, with numeric ids.
pub fn to_text(acl: &Acl) -> Vec<u8> {
    let entries = acl.entries().iter().map(|entry| {
        let subject = match entry.tag {
            AclTag::UserObj => "user:".to_owned(),
            AclTag::User => format!("user:{}", entry.id),
            AclTag::GroupObj => "group:".to_owned(),
            AclTag::Group => format!("group:{}", entry.id),
            AclTag::Mask => "mask:".to_owned(),
            AclTag::Other => "other:".to_owned(),
        };
        let letters = PERMISSIONS.map(|(letter, bit)| if entry.perm & bit == 0 { '-' } else { letter });
        format!("{subject}:{}", String::from_iter(letters))
    });
    entries.collect::<Vec<_>>().join(",").into_bytes()
}

/// The attribute value for the text of an ACL, or `None` if it has no entries. Names without an id are looked up on this
/// machine. An entry for one that it lacks is left out, and passed to `unknown` as `user NAME` or `group NAME`.
pub fn from_text(text: &[u8], unknown: &mut dyn FnMut(&str)) -> CodedResult<Option<Vec<u8>>> {
    let text = String::from_utf8_lossy(text);
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default());
    let entries = lines.flat_map(|line| line.split(',')).map(str::trim).filter(|entry| !entry.is_empty());
    let mut entries =
        entries.filter_map(|entry| parse_entry(entry, unknown).transpose()).collect::<Result<Vec<_>, _>>()?;
    entries.sort_unstable();
    let mut value = XATTR_VERSION.to_le_bytes().to_vec();
    for (tag, id, bits) in entries {
        value.extend(tag.to_le_bytes().into_iter().chain(bits.to_le_bytes()).chain(id.to_le_bytes()));
    }
    Ok(Acl::parse(&value).map_err(|_| error!(Damaged, "its ACL is invalid"))?.map(|acl| acl.to_bytes()))
}

/// Parses `TAG:NAME:PERMISSIONS[:ID]` into Linux's number for the tag, the id and the permission bits.
fn parse_entry(entry: &str, unknown: &mut dyn FnMut(&str)) -> CodedResult<Option<(u16, u32, u16)>> {
    let malformed = || error!(Damaged, "its ACL has the invalid entry \"{}\"", printable(entry));
    let (tag, name, letters, id) = match *entry.splitn(5, ':').collect::<Vec<_>>() {
        [tag, letters] => (tag, "", letters, ""),
        [tag, name, letters] => (tag, name, letters, name),
        [tag, name, letters, id] => (tag, name, letters, id),
        _ => return Err(malformed()),
    };
    let user = || Some(User::from_name(name).ok()??.uid.as_raw());
    let group = || Some(Group::from_name(name).ok()??.gid.as_raw());
    let (number, id) = match (tag, name) {
        ("user" | "u", "") => (0x01, Some(u32::MAX)),
        ("user" | "u", _) => (0x02, id.parse().ok().or_else(user)),
        ("group" | "g", "") => (0x04, Some(u32::MAX)),
        ("group" | "g", _) => (0x08, id.parse().ok().or_else(group)),
        ("mask" | "m", "") => (0x10, Some(u32::MAX)),
        ("other" | "o", "") => (0x20, Some(u32::MAX)),
        _ => return Err(malformed()),
    };
    if !letters.chars().all(|letter| "rwx-".contains(letter)) {
        return Err(malformed());
    }
    if id.is_none() {
        let kind = if tag.starts_with('u') { "user" } else { "group" };
        unknown(&format!("{kind} {}", printable(name)));
    }
    let bits = PERMISSIONS.iter().filter(|(letter, _)| letters.contains(*letter)).map(|(_, bit)| bit).sum();
    Ok(id.map(|id| (number, id, bits)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalise(text: &str) -> CodedResult<String> {
        let value = from_text(text.as_bytes(), &mut |name| assert_eq!(name, "user no-such-user"))?.unwrap();
        Ok(String::from_utf8(to_text(&Acl::parse(&value).unwrap().unwrap())).unwrap())
    }

    #[test]
    fn the_forms_of_gnu_tar_and_libarchive_are_read() {
        let expected = "user::rw-,user:0:r-x,group::r--,mask::r--,other::---";
        let gnu = "user::rw-\nuser:root:r-x\t#effective:r--\ngroup::r--\nmask::r--\nother::---\n";
        let libarchive = "user::rw-,group::r--,other::---,user:elsewhere:r-x:0,mask::r--";
        assert_eq!([normalise(gnu).unwrap(), normalise(libarchive).unwrap()], [expected; 2]);
    }

    #[test]
    fn an_unknown_name_is_left_out_and_an_incomplete_acl_is_refused() {
        let known = "user::rw-,group::---,mask::rw-,other::---";
        assert_eq!(normalise(&format!("{known},user:no-such-user:rw-")).unwrap(), known);
        assert!(normalise("user::rw-").unwrap_err().to_string().contains("invalid"));
    }
}
