//! Checks the pins against the extents that refer to them, and counts their bytes.

use std::collections::BTreeMap;

use nexus_kernel::model::history_keys::{self, OVERLAY, PIN, PIN_REF, SAVED};
use nexus_kernel::model::{self, Extent, Pin};
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::{BlobId, Result, Table};

use super::Checker;
use crate::fsck::holders::{Damage, References, damage_of, holders, pinned_by, scan_prefix};

/// Maximum number of snapshots and branches listed in one finding.
const MAX_LISTED_HOLDERS: usize = 20;

impl Checker<'_> {
    pub(super) fn check_pins(&mut self, state: &dyn MetaRead) -> Result<()> {
        let mut unpinned = References::default();
        for prefix in [&[SAVED, Table::Extent as u8][..], &[OVERLAY]] {
            // The check of the history reports the records that cannot be decoded.
            scan_prefix(state, prefix, |key, record| {
                damage_of(pinned_by(key, record))?.into_iter().flatten().for_each(|address| unpinned.add(address, 1));
                Ok(())
            })?;
        }
        let (mut previous_end, mut has_lost) = ((BlobId::NONE, 0), false);
        scan_prefix(state, &[PIN], |key, value| {
            let parsed = history_keys::numbers(key).and_then(|key| Ok((key, model::decode::<Pin>("pin", value)?)));
            match damage_of(parsed)? {
                Ok(([blob, blob_offset], pin)) => {
                    let address = Extent { len: pin.len, blob: BlobId(blob), blob_offset };
                    let end = (address.blob, blob_offset.saturating_add(pin.len));
                    if (address.blob, blob_offset) < std::mem::replace(&mut previous_end, end) {
                        self.damage(format_args!("{}: overlaps the previous pin", place(&address)));
                    }
                    unpinned.add(address, -i128::from(pin.count));
                    has_lost |= pin.blob == BlobId::LOST;
                    self.check_pin(state, &address, &pin)?;
                }
                Err(Damage(text)) => self.damage(format_args!("a pin is unreadable: {text}")),
            }
            Ok(())
        })?;
        for (address, count) in unpinned.ranges() {
            let (count, how) = (count.unsigned_abs(), if count > 0 { "few" } else { "many" });
            self.damage(format_args!(
                "{}: counts {count} references too {how} for {} bytes",
                place(&address),
                address.len
            ));
            self.suspects.insert(address.blob);
        }
        scan_prefix(state, &[PIN_REF], |key, _| {
            if !history_keys::numbers(key).is_ok_and(|[blob, _]| self.blobs.contains_key(&BlobId(blob))) {
                self.damage("a blob that has no record has a back reference to pins");
            }
            Ok(())
        })?;
        if has_lost {
            for title in holders(state, &mut |part| part.blob == BlobId::LOST)?.into_values().flatten() {
                self.note(format_args!("{title}: some bytes are lost, and reading them fails"));
            }
        }
        Ok(())
    }

    fn check_pin(&mut self, state: &dyn MetaRead, address: &Extent, pin: &Pin) -> Result<()> {
        self.pinned_bytes = self.pinned_bytes.saturating_add(pin.len);
        if pin.len == 0 || pin.count == 0 || pin.blob == BlobId::NONE || !address.blob.is_some() {
            self.damage(format_args!("{}: is invalid", place(address)));
        }
        if !pin.blob.is_some() {
            return Ok(());
        }
        let Some((record, live)) = self.blobs.get_mut(&pin.blob) else {
            self.damage(format_args!("{}: blob {:016x} has no record", place(address), pin.blob.0));
            self.suspects.insert(pin.blob);
            return Ok(());
        };
        *live = live.saturating_add(pin.len);
        let len = record.len;
        if pin.blob_offset.checked_add(pin.len).is_none_or(|end| end > len) {
            self.damage(format_args!("{}: extends beyond the {len} bytes of blob {:016x}", place(address), pin.blob.0));
            self.suspects.insert(pin.blob);
        }
        let back_reference = history_keys::key(PIN_REF, &[pin.blob.0, address.blob.0]);
        if pin.blob != address.blob && state.get(Table::Sys, &back_reference)?.is_none() {
            self.damage(format_args!("{}: blob {:016x} has no back reference to it", place(address), pin.blob.0));
        }
        Ok(())
    }

    /// Names the snapshots and branches that have content in the blobs that were reported as damaged.
    pub(super) fn report_holders(&mut self, state: &dyn MetaRead) -> Result<()> {
        let found: BTreeMap<_, _> = holders(state, &mut |part| {
            self.suspects.contains(&part.blob)
                || self.damaged.get(&part.blob).is_some_and(|blob| blob.affects(part.blob_offset, part.len))
        })?;
        for (blob, titles) in found {
            let named: Vec<_> = titles.iter().take(MAX_LISTED_HOLDERS).map(String::as_str).collect();
            let more = if titles.len() > MAX_LISTED_HOLDERS { ", ..." } else { "" };
            self.damage(format_args!("blob {:016x}: its damage affects {}{more}", blob.0, named.join(", ")));
        }
        Ok(())
    }
}

fn place(address: &Extent) -> String {
    format!("pin at {} of blob {:016x}", address.blob_offset, address.blob.0)
}
