//! Gives a restored file the grants that it had when it was deleted.
//!
//! Grants are kept by inode, and a restore makes new inodes. The grants of a deleted inode stay in the table, so a restore
//! *moves* them, and records the *successor*. Only one inode has them at any time, and a revoked grant cannot come back:
//!
//! | Step | Inode of `legal` | Has the grants |
//! |---|---|---|
//! | Snapshot, and `rm -r` | 7, deleted | 7 |
//! | Restore | 20 | 20, which succeeds 7 |
//! | Revoke one, and `rm -r` | 20, deleted | 20 |
//! | Restore the same snapshot, in which it is 7 | 31 | 31, without the revoked one |

use std::collections::{HashMap, HashSet};

use nexus_kernel::{FileId, Ino, Zone, ZoneIndex};
use sea_query::ExprTrait;

use super::{Rebac, tuples};
use crate::agents::store as agents;
use crate::db::migrations::{number, table, text};
use crate::db::{Fields, Sql, Stamp, column, select};
use crate::error::Result;
use crate::grant_keeper::Replacement;
use crate::tree::FileKey;

const TABLE: &str = "file_successors";
/// The most parameters of one query.
const QUERY_KEYS: usize = 500;

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(table(TABLE, [text("old"), text("new"), number("revision")], &["old"]).if_not_exists())
}

/// Moves grants and the scopes of agents from inodes that are gone to their successors.
pub(crate) fn succeed(sql: &mut Sql<'_>, successors: &HashMap<FileKey, FileKey>) -> Result<()> {
    let granted = tuples::on_files(sql, &Vec::from_iter(successors.keys().copied()))?;
    let granted: HashSet<_> = granted.iter().filter_map(|tuple| tuples::file_key(&tuple.object)).collect();
    tuples::move_files(sql, successors)?;
    agents::move_anchors(sql, &|key| successors.get(key).copied())?;
    let revision = Stamp::read(sql)?.revision;
    // The revision is what `since` looks for, so only a move of grants has one.
    let row = |(old, new): (&FileKey, &FileKey)| {
        let revision = if granted.contains(old) { revision } else { 0 };
        vec![old.to_string().into(), new.to_string().into(), revision.into()]
    };
    sql.put(TABLE, &["old", "new", "revision"], 1, successors.iter().map(row).collect())
}

/// Returns the files that have got grants back after a revision.
pub(crate) fn since(sql: &mut Sql<'_>, revision: u64) -> Result<Vec<FileKey>> {
    let found = sql.rows(select(TABLE, &["new"]).and_where(column("revision").gt(revision)), Fields::text)?;
    Ok(found.iter().filter_map(|text| FileKey::parse(text)).collect())
}

/// Replaces each key of `restored` by its last successor.
fn follow(sql: &mut Sql<'_>, mut restored: HashMap<FileKey, FileKey>) -> Result<HashMap<FileKey, FileKey>> {
    let mut pending = Vec::from_iter(restored.keys().copied());
    // A successor is always a newer inode, so this ends. The set guards against a damaged table.
    let mut seen: HashSet<FileKey> = pending.iter().copied().collect();
    while !pending.is_empty() {
        let some = pending.split_off(pending.len().saturating_sub(QUERY_KEYS));
        let is_asked = column("old").is_in(some.iter().map(FileKey::to_string));
        let parse = |row: &mut Fields| Ok(FileKey::parse(&row.text()?).zip(FileKey::parse(&row.text()?)));
        for (old, new) in sql.rows(select(TABLE, &["old", "new"]).and_where(is_asked), parse)?.into_iter().flatten() {
            if let Some(target) = restored.remove(&old)
                && seen.insert(new)
            {
                restored.insert(new, target);
                pending.push(new);
            }
        }
    }
    Ok(restored)
}

fn is_gone(zone: &dyn Zone, key: &FileKey) -> Result<bool> {
    Ok(zone.inode(Ino(key.ino))?.is_none_or(|inode| inode.nlink == 0))
}

/// Does the work of [`GrantKeeper::restore_grants`](crate::GrantKeeper::restore_grants).
pub(super) fn restore(rebac: &Rebac, index: ZoneIndex, restored: &[Replacement]) -> Result<()> {
    let mut sql = rebac.db.read()?;
    if sql.row(select("tuples", &["object"]).limit(1), Fields::text)?.is_none()
        && sql.row(select("agents", &["name"]).limit(1), Fields::text)?.is_none()
    {
        return Ok(());
    }
    let (zone, root) = (rebac.tree.zone(index)?, rebac.tree.key(FileId::new(index, Ino::ROOT))?);
    let key = |ino: Ino| FileKey { ino: ino.0, ..root };
    let holders = follow(&mut sql, restored.iter().map(|one| (key(one.old), key(one.new))).collect())?;
    let granted = tuples::on_files(&mut sql, &Vec::from_iter(holders.keys().copied()))?;
    let mut named: HashSet<_> = granted.iter().filter_map(|tuple| tuples::file_key(&tuple.object)).collect();
    for agent in agents::all(&mut sql)? {
        named.extend(agent.limits().flat_map(|limits| &limits.anchors).map(|anchor| anchor.dir));
    }
    let mut successors = HashMap::new();
    for (old, new) in holders {
        // A directory is recorded even without grants, since it may get some before it is deleted again.
        let matters = named.contains(&old) || zone.inode(Ino(new.ino))?.is_some_and(|inode| inode.is_dir());
        // A file that has only moved keeps its grants where it is now.
        if matters && is_gone(&*zone, &old)? {
            successors.insert(old, new);
        }
    }
    if successors.is_empty() {
        return Ok(());
    }
    rebac.revision.change(|sql| succeed(sql, &successors))
}
