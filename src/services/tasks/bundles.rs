//! Checks [`Bundle`]s, and stores them by digest for as long as something holds them.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use ring::digest::{SHA256, digest};
use sea_query::{ExprTrait, Index, Order};

use crate::api::{Blob, Bundle, BundleFile, RawPath};
use crate::db::migrations::{bytes, number, table, text};
use crate::db::{Fields, Sql, column, select};
use crate::error::{Result, invalid, refused};
use crate::util::hex;

const PART_BYTES: usize = 1 << 20;

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table("bundles", [text("digest"), number("part"), bytes("content")], &["digest", "part"]))?;
    sql.define(&table("bundle_holds", [text("holder"), text("digest")], &["holder", "digest"]))?;
    sql.define(Index::create().name("bundle_holds_by_digest").table("bundle_holds").col("digest"))
}

impl Bundle {
    /// Adds a file.
    pub fn add(&mut self, path: impl AsRef<Path>, executable: bool, content: impl Into<Vec<u8>>) {
        self.0.push(BundleFile { path: RawPath(path.as_ref().into()), executable, content: Blob(content.into()) });
    }

    /// Adds the files of another bundle in a directory.
    pub(crate) fn add_all(&mut self, dir: &str, other: Bundle) {
        let moved = |file: BundleFile| BundleFile { path: RawPath(Path::new(dir).join(file.path.0)), ..file };
        self.0.extend(other.0.into_iter().map(moved));
    }

    /// Returns the content of a file.
    pub fn get(&self, path: impl AsRef<Path>) -> Option<&[u8]> {
        self.0.iter().find(|file| file.path.0 == path.as_ref()).map(|file| &*file.content.0)
    }

    /// Fails unless the files can be written to an empty directory, and all land inside it.
    pub fn check(&self) -> Result<()> {
        let mut paths: Vec<_> = self.0.iter().map(|file| &*file.path.0).collect();
        paths.cold_sort();
        let is_bad = |name: &[u8]| matches!(name, b"" | b"." | b"..") || name.contains(&0) || name.len() > 255;
        let malformed = paths.iter().find(|path| path.as_os_str().as_bytes().split(|byte| *byte == b'/').any(is_bad));
        let clashing = paths.iter().zip(paths.iter().skip(1)).find(|(path, next)| next.starts_with(path));
        match (malformed, clashing) {
            (Some(path), _) => Err(invalid!("{} is not a plain relative path", printable(path))),
            (_, Some((path, _))) => Err(invalid!("{} is given twice", printable(path))),
            _ => Ok(()),
        }
    }

    /// The SHA-256 of the paths, modes and contents, in hexadecimal. The order of the files does not matter.
    pub fn digest(&self) -> Result<String> {
        self.encode().map(|encoded| sha256(&encoded))
    }

    /// Each file is its path, whether it is executable, and its content, in postcard encoding, sorted by path.
    fn encode(&self) -> Result<Vec<u8>> {
        let mut files = Vec::from_iter(&self.0);
        files.cold_sort_by_key(|file| file.path.0.as_os_str().as_bytes());
        let mut encoded = Vec::new();
        for BundleFile { path, executable, content } in files {
            let head = (path.0.as_os_str().as_bytes(), executable, content.0.len());
            postcard::to_extend(&head, &mut encoded).map_err(|error| invalid!("{error}"))?;
            encoded.extend_from_slice(&content.0);
        }
        Ok(encoded)
    }

    fn decode(mut encoded: &[u8]) -> Option<Bundle> {
        let mut bundle = Bundle::default();
        while !encoded.is_empty() {
            let ((path, executable, len), rest): ((Vec<u8>, _, _), _) = postcard::take_from_bytes(encoded).ok()?;
            let (content, rest) = rest.split_at_checked(len)?;
            bundle.add(std::ffi::OsString::from_vec(path), executable, content);
            encoded = rest;
        }
        Some(bundle)
    }
}

/// The SHA-256 of some bytes, in hexadecimal.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

/// Stores a bundle for `holder`, such as `job:88`, and returns its digest.
pub(crate) fn store(sql: &mut Sql<'_>, holder: &str, bundle: &Bundle) -> Result<String> {
    let encoded = bundle.check().and_then(|()| bundle.encode())?;
    let digest = sha256(&encoded);
    if sql.row(select("bundles", &["part"]).and_where(column("digest").eq(&digest)).limit(1), Fields::int)?.is_none() {
        for (part, content) in (0u64..).zip(encoded.chunks(PART_BYTES)) {
            let row = vec![(&digest).into(), part.into(), content.into()];
            sql.put("bundles", &["digest", "part", "content"], 2, vec![row])?;
        }
    }
    hold(sql, holder, &digest).map(|()| digest)
}

/// Keeps a stored bundle for another holder.
pub(crate) fn hold(sql: &mut Sql<'_>, holder: &str, digest: &str) -> Result<()> {
    sql.delete("bundle_holds", column("holder").eq(holder).and(column("digest").eq(digest)))?;
    sql.insert("bundle_holds", &["holder", "digest"], vec![vec![holder.into(), digest.into()]])
}

/// Holds a bundle that was chosen before this transaction. Fails if its last holder has released it since.
pub(crate) fn hold_existing(sql: &mut Sql<'_>, holder: &str, digest: &str) -> Result<()> {
    match is_held(sql, digest)? {
        true => hold(sql, holder, digest),
        false => Err(refused!(NotFound, "the pinned files {digest} have just been replaced or removed")),
    }
}

/// Ends all holds of a holder, and deletes the bundles that nothing else holds.
pub(crate) fn release(sql: &mut Sql<'_>, holder: &str) -> Result<()> {
    let held = sql.rows(select("bundle_holds", &["digest"]).and_where(column("holder").eq(holder)), Fields::text)?;
    sql.delete("bundle_holds", column("holder").eq(holder))?;
    for digest in held {
        if !is_held(sql, &digest)? {
            sql.delete("bundles", column("digest").eq(digest))?;
        }
    }
    Ok(())
}

/// Reads a bundle, and verifies it against its digest.
pub(crate) fn load(sql: &mut Sql<'_>, digest: &str) -> Result<Bundle> {
    let mut query = select("bundles", &["content"]);
    let encoded =
        sql.rows(query.and_where(column("digest").eq(digest)).order_by("part", Order::Asc), Fields::bytes)?.concat();
    let bundle = (sha256(&encoded) == digest).then(|| Bundle::decode(&encoded)).flatten();
    bundle.ok_or_else(|| {
        refused!(Damaged, "the pinned files {digest} are missing from the record store, or have been changed")
    })
}

fn is_held(sql: &mut Sql<'_>, digest: &str) -> Result<bool> {
    let mut query = select("bundle_holds", &["holder"]);
    Ok(sql.row(query.and_where(column("digest").eq(digest)).limit(1), Fields::text)?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bundle(paths: &[&str]) -> Bundle {
        let mut bundle = Bundle::default();
        paths.iter().for_each(|path| bundle.add(path, false, *path));
        bundle
    }

    #[test]
    fn no_file_can_land_outside_or_on_another() {
        assert_eq!(bundle(&["a/b", "a.b", "ab"]).check(), Ok(()));
        for paths in [&["/a"][..], &["a/../b"], &[""], &["a/"], &["./a"], &["a", "a"], &["a/b", "a.b", "a"]] {
            assert!(bundle(paths).check().is_err(), "{paths:?}");
        }
    }

    #[test]
    fn the_digest_follows_the_files_and_not_their_order() {
        let (sorted, mut changed) = (bundle(&["a", "b/c"]), bundle(&["b/c", "a"]));
        assert_eq!(Bundle::decode(&changed.encode().unwrap()).as_ref(), Some(&sorted));
        changed.0[0].executable = true;
        assert_ne!(sorted.digest(), changed.digest());
    }
}
