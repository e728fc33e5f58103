//! [`Claims`]: the paths at which an overlay covers the real files, and the changes that it has there.
//!
//! Each claim has a number, its *slot*. `claims/SLOT` describes it, and `files/SLOT` is what the run sees at its path: a
//! file, a link, or a directory with all below it. A claim without such content is a removal.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_history::rules::path::{ancestors, below, entries_below, entries_within, join, lineage};
use nexus_hostfs::parts::{OrError, OwnerAccess, Root, split, unless_absent};
use nexus_kernel::model::FileKind;
use nexus_kernel::util::atomic_file::SyncScope;
use nexus_kernel::{Clock, Result, SystemClock};
use nexus_services::RawPath;
use nexus_services::holding::PathRules;
use serde::{Deserialize, Serialize};

use crate::blobs::Blobs;
use crate::change::{Change, Content, Edit, Original, State, Version, bytes, raw};
use crate::config::{Config, KeyEdit, is_config_path};
use crate::json;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub path: RawPath,
    pub slot: String,
    /// What the run saw there before.
    pub base: Option<Version>,
    pub original: Original,
    /// For a substitute that the run has not touched: the stamp of what it was made from.
    #[serde(skip)]
    pub substitute_of: Option<u64>,
}

pub(crate) struct Claims {
    home: PathBuf,
    by_path: BTreeMap<Vec<u8>, Claim>,
    by_slot: HashMap<Vec<u8>, Vec<u8>>,
    last_slot: u64,
    /// Changes whenever a path is claimed. It is unique in the process, since a view can outlive its claims.
    generation: u64,
}

static NEXT_GENERATION: AtomicU64 = AtomicU64::new(1);

pub(super) const FILES: &str = "files";
const CLAIMS: &str = "claims";

impl Claims {
    /// Reads those in the folder of a run.
    pub(crate) fn open(home: &Path) -> Result<Claims> {
        let mut claims = Claims {
            home: home.to_owned(),
            by_path: BTreeMap::new(),
            by_slot: HashMap::new(),
            last_slot: 0,
            generation: 0,
        };
        for name in [FILES, CLAIMS] {
            fs::create_dir_all(home.join(name)).or_error()?;
        }
        for entry in fs::read_dir(home.join(CLAIMS)).or_error()? {
            let entry = entry.or_error()?;
            // A power cut may have emptied one that was not synced.
            if entry.path().extension().is_none()
                && let Some(claim) = json::read::<Claim>(&entry.path())?
            {
                claims.index(claim);
            }
        }
        Ok(claims)
    }

    fn index(&mut self, claim: Claim) {
        let path = bytes(&claim.path).to_vec();
        self.by_slot.insert(claim.slot.clone().into(), path.clone());
        self.by_path.insert(path, claim);
        self.generation = NEXT_GENERATION.fetch_add(1, Ordering::Relaxed);
    }

    fn file(&self, claim: &Claim) -> PathBuf {
        self.home.join(CLAIMS).join(&claim.slot)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    pub(crate) fn get(&self, path: &[u8]) -> Option<&Claim> {
        self.by_path.get(path)
    }

    pub(super) fn has_none_at(&self, rules: &PathRules) -> bool {
        self.is_empty() || rules.is_unclaimed(self.generation, |path| !self.by_path.contains_key(path))
    }

    pub(super) fn path_of(&self, slot: &[u8]) -> Option<&[u8]> {
        self.by_slot.get(slot).map(Vec::as_slice)
    }

    pub(crate) fn in_directory(&self, dir: &[u8]) -> Vec<Claim> {
        entries_below(&self.by_path, dir)
            .filter(|(path, _)| split(path).0 == dir)
            .map(|(_, claim)| claim.clone())
            .collect()
    }

    pub(crate) fn paths_within(&self, top: &[u8]) -> Vec<Vec<u8>> {
        entries_within(&self.by_path, top).map(|(path, _)| path.clone()).collect()
    }

    /// Returns a claim with a free slot, which counts only once it is inserted.
    pub(super) fn prepare(&mut self, path: &[u8], base: Option<Version>, original: Original) -> Claim {
        self.last_slot += 1;
        Claim { path: raw(path), slot: self.last_slot.to_string(), base, original, substitute_of: None }
    }

    pub(super) fn insert(&mut self, claim: Claim) -> Result<()> {
        json::write(&self.file(&claim), &claim, SyncScope::Unsynced)?;
        self.index(claim);
        Ok(())
    }

    /// Notes that the run is changing a path, so that no substitute there is made anew.
    pub(crate) fn touch(&mut self, path: &[u8]) {
        for path in lineage(path) {
            if let Some(claim) = self.by_path.get_mut(path) {
                claim.substitute_of = None;
            }
        }
    }

    /// Removes a claim with its content, which uncovers the real file.
    pub(crate) fn remove(&mut self, path: &[u8]) -> Result<()> {
        let Some(claim) = self.by_path.remove(path) else { return Ok(()) };
        self.by_slot.remove(claim.slot.as_bytes());
        fs::remove_file(self.file(&claim)).or_error()?;
        self.remove_content(claim.slot.as_bytes())
    }

    pub(super) fn remove_within(&mut self, top: &[u8]) -> Result<()> {
        self.paths_within(top).iter().try_for_each(|path| self.remove(path))
    }

    /// Removes all, also content that a crash has left without a claim.
    pub(crate) fn clear(&mut self) -> Result<()> {
        self.remove_within(b"")?;
        self.files()?.list(b"")?.iter().try_for_each(|entry| self.remove_content(&entry.name))
    }

    fn files(&self) -> Result<Root> {
        Root::open(&self.home.join(FILES))
    }

    /// Removes what is at a path in `files`, whatever its modes.
    pub(super) fn remove_content(&self, top: &[u8]) -> Result<()> {
        let files = self.files()?;
        let mut pending = vec![top.to_vec()];
        let mut dirs = Vec::new();
        while let Some(path) = pending.pop() {
            match files.status(&path)? {
                Some(status) if status.is_dir() => {
                    files.locate(&path)?.set_mode(0o700)?;
                    pending.extend(files.list(&path)?.iter().map(|entry| join(&path, &entry.name)));
                    dirs.push(path);
                }
                Some(_) => files.locate(&path)?.remove(false)?,
                None => {}
            }
        }
        dirs.iter().rev().try_for_each(|dir| files.locate(dir)?.remove(true))
    }

    /// Follows the rename of a real directory.
    pub(crate) fn rename(&mut self, from: &[u8], to: &[u8]) -> Result<()> {
        for path in self.paths_within(from) {
            if let Some(claim) = self.by_path.remove(&path) {
                self.insert(Claim { path: raw(&join(to, below(&path, from).unwrap_or_default())), ..claim })?;
            }
        }
        Ok(())
    }

    /// Makes the claims at and above a path durable.
    pub(crate) fn sync(&self, path: &[u8]) -> Result<()> {
        let claims = lineage(path).into_iter().filter_map(|path| self.get(path));
        let mut files: Vec<_> = claims.map(|claim| self.file(claim)).collect();
        files.extend([CLAIMS, FILES, json::RECORD, ".", ".."].map(|name| self.home.join(name)));
        files.iter().try_for_each(|path| File::open(path)?.sync_all()).or_error()
    }

    /// Returns how the overlay differs from what it covers, by path, and adds its content to `blobs`.
    pub(crate) fn changes(&self, blobs: &Blobs) -> Result<Vec<Change>> {
        let _access = OwnerAccess::begin();
        let files = self.files()?;
        let mut results: BTreeMap<_, _> = self.by_path.keys().map(|path| (path.clone(), None)).collect();
        for (top, claim) in &self.by_path {
            let mut pending = vec![Vec::new()];
            while let Some(rest) = pending.pop() {
                let stored = join(claim.slot.as_bytes(), &rest);
                let Some(version) = unless_absent(read_version(&files, &stored, blobs))? else { continue };
                if version.is_dir() {
                    pending.extend(files.list(&stored)?.iter().map(|entry| join(&rest, &entry.name)));
                }
                if version.content != Content::Special {
                    results.insert(join(top, &rest), Some(version));
                }
            }
        }
        let mut changes = Vec::new();
        let listed = SystemClock.now();
        for (path, new) in results {
            let base = self.get(&path).and_then(|claim| claim.base.clone());
            if base == new {
                continue;
            }
            let nearest = self.get(&path).or_else(|| ancestors(&path).find_map(|(dir, _)| self.get(dir)));
            let original = nearest.map_or(Original::Plain, |claim| claim.original);
            let edits = setting_edits(&path, base.as_ref(), new.as_ref(), blobs)
                .unwrap_or_else(|| vec![Edit::File { base, new }]);
            changes.extend(edits.into_iter().map(|edit| Change {
                path: raw(&path),
                edit,
                original,
                state: State::Held,
                listed,
            }));
        }
        Ok(changes)
    }
}

fn read_version(files: &Root, path: &[u8], blobs: &Blobs) -> Result<Version> {
    let file = files.locate(path)?;
    let inode = file.status()?.inode;
    let content = match inode.kind {
        FileKind::Regular => Content::File(blobs.add(&mut file.open_regular()?)?),
        FileKind::Directory => Content::Directory,
        FileKind::Symlink => Content::Symlink(raw(&file.read_link()?)),
        _ => Content::Special,
    };
    Ok(Version::new(content, &inode))
}

/// Returns the changed keys, if both versions are a configuration of git.
pub(super) fn setting_edits(
    path: &[u8],
    base: Option<&Version>,
    new: Option<&Version>,
    blobs: &Blobs,
) -> Option<Vec<Edit>> {
    if !is_config_path(path) {
        return None;
    }
    let parse = |version: &Version| Config::parse(&blobs.read(version.blob()?).ok()?);
    let before = if let Some(base) = base { parse(base)? } else { Config::default() };
    let edits = before.edits_to(&parse(new?)?);
    Some(edits.into_iter().map(|KeyEdit { key, base, new }| Edit::Setting { key, base, new }).collect())
}
