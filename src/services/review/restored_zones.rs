//! Carries hooks, triggers, grants and scopes over to a zone that was restored from a backup, and so has a new id.

use nexus_kernel::model::keys;
use nexus_kernel::query::history::read;
use nexus_kernel::{Table, model};

use crate::agents::store as agents;
use crate::db::Sql;
use crate::error::Result;
use crate::grant_keeper::ZoneOrigin;
use crate::hooks::{self, Handler};
use crate::parts::Parts;
use crate::rebac::tuples;
use crate::tasks::RestoredZone;
use crate::triggers::{self, Source};
use crate::util::hex;

fn carry_over(sql: &mut Sql<'_>, restored: &RestoredZone) -> Result<()> {
    for mut hook in hooks::store::all(sql)? {
        restored.replace_zone(&mut hook.pattern.zone);
        if let Handler::Command { rights, .. } = &mut hook.handler {
            rights.follow(restored);
        }
        hooks::store::update(sql, &hook)?;
    }
    for mut trigger in triggers::store::all(sql)? {
        if let Source::Files { pattern, .. } = &mut trigger.source {
            restored.replace_zone(&mut pattern.zone);
        }
        trigger.definition.rights.follow(restored);
        triggers::store::update(sql, &trigger)?;
    }
    tuples::each_object(sql, |sql, object| {
        let Some(old) = tuples::file_key(&object) else { return Ok(()) };
        let Some(new) = restored.successor(&old) else { return Ok(()) };
        tuples::move_files(sql, &[(old, new)].into())
    })?;
    agents::move_anchors(sql, &|key| restored.successor(key))
}

/// Carries the records over to each restored zone, once. A copy that is restored beside its original gets none until that
/// is gone from this node.
pub(crate) fn follow_restored_zones(parts: &Parts) -> Result<()> {
    if !parts.host.has_records() {
        return Ok(());
    }
    for (_, zone) in parts.host.fs().router().zones() {
        let Some(bytes) = read(&*zone, |state| state.get(Table::Sys, &keys::sys(ZoneOrigin::KEY)))? else { continue };
        let restored = RestoredZone { id: zone.info().id, origin: model::decode(ZoneOrigin::KEY, &bytes)? };
        let counter = format!("zone_followed:{}", hex(restored.id));
        let is_original_shown = parts.tree.zone_sites()?.values().any(|site| site.id == restored.origin.zone);
        if is_original_shown || parts.db.read()?.counter(&counter)?.is_some() {
            continue;
        }
        parts.revision.change(|sql| {
            carry_over(sql, &restored)?;
            sql.set_counter(&counter, 1)
        })?;
    }
    Ok(())
}
