//! Takes edits out of a later version of their file, by a three-way merge of its lines.

use nexus_history::plain::merge_with_markers;
use nexus_kernel::{Clock, SystemClock};

use crate::apply::Obstacle;
use crate::blobs::Blobs;
use crate::change::{Change, Content, Side, Version};

/// Returns `side` without some edits of its target, which come oldest first. With `force`, a conflict gets what they found.
pub fn take_back(mut side: Side, edits: &[Change], blobs: &Blobs, force: bool) -> Result<Side, Obstacle> {
    // Edits with no change of others between them count as one, so that their passing states cause no conflict.
    for chain in edits.chunk_by(|one, next| one.new_side() == next.old_side()).rev() {
        let Some((first, last)) = chain.first().zip(chain.last()) else { continue };
        let found = first.old_side();
        let left = last.new_side();
        if side == found || chain.iter().any(|edit| edit.new_side() == side) {
            side = found;
        } else if left != found {
            side = match merge(&left, &side, &found, blobs)? {
                Some(merged) => Side::File(Some(merged)),
                None if force => found,
                None => return Err(Obstacle::Changed),
            };
        }
    }
    Ok(side)
}

/// Returns `None` on a conflict, and for anything but three texts.
fn merge(base: &Side, ours: &Side, theirs: &Side, blobs: &Blobs) -> Result<Option<Version>, Obstacle> {
    let [Side::File(Some(base)), Side::File(Some(ours)), Side::File(Some(theirs))] = [base, ours, theirs] else {
        return Ok(None);
    };
    let text = |version: &Version| blobs.read(version.blob()?).ok().filter(|text| !text.contains(&0));
    let [Some(base_text), Some(our_text), Some(their_text)] = [base, ours, theirs].map(text) else { return Ok(None) };
    let merged = merge_with_markers(&base_text, &our_text, &their_text);
    if !merged.conflicts.is_empty() {
        return Ok(None);
    }
    let content = Content::File(blobs.add_bytes(&merged.text)?);
    let mode = if ours.mode == base.mode { theirs.mode } else { ours.mode };
    Ok(Some(Version { content, mode, mtime: SystemClock.now(), ..ours.clone() }))
}
