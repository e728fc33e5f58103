//! [`SentAhead`]: the transfers of content that is still in the write buffer.
//!
//! A proposal claims the transfers of its content, waits for them, and sends only the rest. A transfer that has failed or
//! is forgotten costs nothing but time: its content is sent again.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Ranges;
use super::grants::BlobRanges;
use super::shortfall::Target;
use crate::cluster::raft::Span;

/// The most unclaimed transfers.
const MAX_TRANSFERS: usize = 256;
/// How long a transfer can be claimed. Members eventually free the copies that no command refers to.
const MAX_AGE: Duration = Duration::from_secs(10);

/// Content that is being copied, or has been.
pub(crate) struct Transfer {
    spans: Vec<Span>,
    began: Instant,
    /// The target for which all copies are durable. The sender is dropped if some are missing.
    met: oneshot::Receiver<Target>,
}

impl Transfer {
    /// Waits for the transfer to end. Returns the content that must be sent again to meet `target`.
    pub(super) async fn finish(self, target: &Target) -> Vec<Span> {
        if self.met.await.is_ok_and(|met| met == *target) { Vec::new() } else { self.spans }
    }
}

/// The content of a proposal.
pub(crate) struct Claim {
    pub transfers: Vec<Transfer>,
    /// What none of the transfers has.
    pub unsent: Vec<Span>,
}

/// The unclaimed transfers of a zone.
#[derive(Default)]
pub(crate) struct SentAhead(Mutex<Vec<Transfer>>);

impl SentAhead {
    /// Registers a transfer, unless there are too many. Returns the sender that reports its success.
    pub(super) fn add(&self, spans: Vec<Span>) -> Option<oneshot::Sender<Target>> {
        let mut unclaimed = self.0.lock();
        if unclaimed.len() >= MAX_TRANSFERS {
            return None;
        }
        let (done, met) = oneshot::channel();
        unclaimed.push(Transfer { spans, began: Instant::now(), met });
        Some(done)
    }

    /// Takes the transfers that lie within `spans`.
    pub(super) fn claim(&self, spans: Vec<Span>) -> Claim {
        let mut unclaimed = self.0.lock();
        unclaimed.retain(|transfer| transfer.began.elapsed() < MAX_AGE);
        if unclaimed.is_empty() {
            return Claim { transfers: Vec::new(), unsent: spans };
        }
        let wanted = by_blob(&spans);
        let is_wanted = |span: &Span| {
            wanted.get(&span.blob).is_some_and(|ranges| ranges.overlap(span.offset..span.offset + span.len) == span.len)
        };
        let transfers: Vec<Transfer> = unclaimed.extract_if(.., |it| it.spans.iter().all(is_wanted)).collect();
        drop(unclaimed);
        let sent = by_blob(transfers.iter().flat_map(|transfer| &transfer.spans));
        let mut unsent = Vec::new();
        for (blob, ranges) in wanted {
            let left = ranges.without(sent.get(&blob).unwrap_or(&Ranges::default()));
            unsent.extend(left.iter().map(|(offset, end)| Span { blob, offset, len: end - offset }));
        }
        Claim { transfers, unsent }
    }
}

fn by_blob<'a>(spans: impl IntoIterator<Item = &'a Span>) -> BlobRanges {
    let mut ranges = BlobRanges::new();
    for span in spans {
        ranges.entry(span.blob).or_default().add(span.offset, span.offset + span.len);
    }
    ranges
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use nexus_kernel::BlobId;

    use super::*;
    use crate::cluster::raft::MemberId;

    fn span(offset: u64, len: u64) -> Span {
        Span { blob: BlobId(1), offset, len }
    }

    #[test]
    fn a_proposal_sends_all_that_is_not_durable_on_the_present_members() {
        let target = |member| Target { data_members: [MemberId(member)].into(), copies: 1 };
        let ahead = SentAhead::default();
        let [durable, failed, misplaced, _running, _of_next_layer] =
            [0, 10, 20, 30, 45].map(|offset| ahead.add(vec![span(offset, 10)]).unwrap());
        assert!(durable.send(target(2)).is_ok() && misplaced.send(target(3)).is_ok());
        drop(failed);
        let other_blob = Span { blob: BlobId(2), ..span(0, 10) };
        let Claim { transfers, unsent } = ahead.claim(vec![span(0, 15), span(15, 30), other_blob]);
        assert_eq!(unsent, [span(40, 5), other_blob]);
        let resent: Vec<_> = transfers.into_iter().map(|it| it.finish(&target(2)).now_or_never()).collect();
        assert_eq!(resent, [Some(vec![]), Some(vec![span(10, 10)]), Some(vec![span(20, 10)]), None]);
        assert_eq!(ahead.claim(vec![span(0, 55)]).unsent, [span(0, 45)], "a transfer is claimed once");
    }
}
