//! Rebuilds the pins from the extents that refer to them.

use std::collections::BTreeSet;

use bytes::Bytes;
use nexus_kernel::model::history_keys::{self, OVERLAY, PIN, PIN_REF, SAVED};
use nexus_kernel::model::{self, Extent, Pin};
use nexus_kernel::query::history::follow_pins;
use nexus_kernel::{BlobId, Result, Table};

use super::HistoryRepair;
use super::draft::Records;
use crate::fsck::holders::{References, pinned_by, scan_prefix};
use crate::fsck::repair::content::BlobLookup;

impl HistoryRepair<'_> {
    /// Gives every address that is referred to a pin with the right count. A pin whose bytes are gone is marked as lost.
    /// Returns where the bytes of each pin are.
    pub(super) fn rebuild_pins(&mut self, lookup: &BlobLookup<'_>) -> Result<Vec<Extent>> {
        let mut references = References::default();
        for prefix in [&[SAVED, Table::Extent as u8][..], &[OVERLAY]] {
            scan_prefix(&self.draft, prefix, |key, record| {
                pinned_by(key, record).ok().flatten().into_iter().for_each(|address| references.add(address, 1));
                Ok(())
            })?;
        }
        let old = self.valid_pins()?;
        let mut changed = self.draft.replace(None, PIN, encode(&old)?)?;
        let (mut pins, mut lost) = (Vec::new(), 0);
        for (address, count) in references.ranges() {
            let (mut at, count) = (address.blob_offset, count as u64);
            for part in follow_pins(&self.draft, address)? {
                let kept = lookup.present_bytes(&part)?;
                lost += part.len - kept;
                let gone = Extent { len: part.len - kept, blob: BlobId::LOST, blob_offset: 0 };
                for Extent { len, blob, blob_offset } in [part.part(0, kept), gone] {
                    push(&mut pins, (address.blob, at), Pin { len, count, blob, blob_offset });
                    at += len;
                }
            }
        }
        // The state machine does not always merge adjacent pins, and that is no damage.
        let mut merged = Vec::new();
        old.iter().for_each(|(address, pin)| push(&mut merged, *address, *pin));
        if merged != pins {
            changed += self.draft.replace(None, PIN, encode(&pins)?)?;
        }
        if changed > 0 {
            self.messages.push(format!("corrected {changed} pins of the content of snapshots and branches"));
        }
        if lost > 0 {
            self.has_lost = true;
            self.messages.push(format!("{lost} bytes of snapshots and branches are lost; reading them will fail"));
        }
        for ((original, _), pin) in
            pins.iter().filter(|((original, _), pin)| pin.blob.is_some() && pin.blob != *original)
        {
            let key = history_keys::key(PIN_REF, &[pin.blob.0, original.0]);
            if self.draft.record(None, &key)?.is_none() {
                self.messages.push(format!("blob {:016x}: restored its back reference to pins", pin.blob.0));
                self.draft.set(None, (Table::Sys, key, Some(Bytes::new())));
            }
        }
        Ok(pins.iter().map(|(_, pin)| pin.extent()).collect())
    }

    /// Removes the back references of blobs other than `blobs`.
    pub(super) fn remove_stray_references(&mut self, blobs: &BTreeSet<BlobId>) -> Result<()> {
        let mut wanted = self.draft.records(None, PIN_REF)?;
        wanted.retain(|key, _| history_keys::numbers(key).is_ok_and(|[blob, _]| blobs.contains(&BlobId(blob))));
        if self.draft.replace(None, PIN_REF, wanted)? > 0 {
            self.messages.push("removed back references to pins from blobs that have no record".into());
        }
        Ok(())
    }

    /// The pins that can be decoded and do not overlap an earlier one.
    fn valid_pins(&self) -> Result<Pins> {
        let (mut found, mut end) = (Pins::new(), (BlobId::NONE, 0));
        for (key, value) in self.draft.records(None, PIN)? {
            if let (Ok([blob, at]), Ok(pin)) = (history_keys::numbers(&key), model::decode::<Pin>("pin", &value))
                && let (Some(stop), Some(_)) = (at.checked_add(pin.len), pin.blob_offset.checked_add(pin.len))
                && (pin.len > 0 && pin.blob != BlobId::NONE && (BlobId(blob), at) >= end)
            {
                found.push(((BlobId(blob), at), pin));
                end = (BlobId(blob), stop);
            }
        }
        Ok(found)
    }
}

/// Pins by ascending address.
type Pins = Vec<((BlobId, u64), Pin)>;

/// Appends a pin unless it is empty, merging it with the last one if possible.
fn push(pins: &mut Pins, address: (BlobId, u64), pin: Pin) {
    match pins.last_mut() {
        _ if pin.len == 0 => {}
        Some(((blob, at), last)) if (*blob, *at + last.len) == address && last.continues_with(&pin) => {
            last.len += pin.len
        }
        _ => pins.push((address, pin)),
    }
}

fn encode(pins: &Pins) -> Result<Records> {
    pins.iter().map(|((blob, at), pin)| Ok((history_keys::pin(*blob, *at), model::encode(pin)?))).collect()
}
