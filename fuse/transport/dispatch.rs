//! Passes requests to the handler, for every transport, each within a `tracing` span.

use tracing::level_filters::LevelFilter;
use tracing::span::EnteredSpan;

use crate::abi::opcode;
use crate::handler::{Errno, Handler};
use crate::protocol::operation::{Bulk, Operation};
use crate::protocol::reader::Reader;
use crate::protocol::reply::{Encoded, Reply};
use crate::protocol::request::{Forget, Header, ParseError, Request};

/// The state of a request between [`begin`] and [`finish`].
#[derive(Debug)]
pub enum Pending {
    /// A request for bulk data. The handler will write the reply over the request buffer.
    Fill(Header, Bulk),
    /// The handler has replied. Encoding must wait, because the reply goes into the buffer that holds the request.
    Replied(Reply),
}

/// Handles a request as far as that needs the request's bytes.
pub fn begin(handler: &dyn Handler, request: Result<Request<'_>, ParseError>, header: Header) -> Pending {
    let rejected = |error| Pending::Replied(reject(&header, error));
    let request = match request {
        Ok(request) => request,
        Err(error) => return rejected(error),
    };
    match header.opcode {
        opcode::FORGET | opcode::BATCH_FORGET => match forgotten(&request) {
            Ok(list) => {
                forget(handler, &header, &list);
                Pending::Replied(Reply::Silence)
            }
            Err(error) => rejected(error),
        },
        opcode::INTERRUPT => match Reader::new(request.operation).u64() {
            Ok(unique) => {
                interrupt(handler, &header, unique);
                Pending::Replied(Reply::Silence)
            }
            Err(error) => rejected(error),
        },
        opcode::NOTIFY_REPLY => Pending::Replied(Reply::Silence),
        _ => match Bulk::parse(&request) {
            Ok(Some(bulk)) => Pending::Fill(header, bulk),
            Ok(None) => match Operation::parse(&request) {
                Ok(operation) => Pending::Replied(call(handler, &request.header, operation)),
                Err(error) => rejected(error),
            },
            Err(error) => rejected(error),
        },
    }
}

/// Completes what [`begin`] started, once `buffer` may be overwritten. Returns `None` if there is no reply to send.
pub fn finish(handler: &dyn Handler, pending: Pending, buffer: &mut [u8]) -> Option<Encoded> {
    match pending {
        Pending::Replied(reply) => reply.encode(buffer),
        Pending::Fill(header, bulk) => {
            let size = bulk.size() as usize;
            if size > buffer.len() && matches!(bulk, Bulk::Read { .. }) {
                // Linux would take a short read for the end of the file, and shrink the file's size to match.
                tracing::error!(
                    "a READ of {size} bytes exceeds the buffer of {} bytes; mount with max_read",
                    buffer.len()
                );
                return Some(Encoded::failed(Errno::EIO));
            }
            let len = size.min(buffer.len());
            let out = buffer.get_mut(..len).unwrap_or_default();
            Some(match fill(handler, &header, bulk, out) {
                Ok(len) => Encoded { error: 0, len },
                Err(errno) => Encoded::failed(errno),
            })
        }
    }
}

/// Calls [`Handler::call`].
pub(crate) fn call(handler: &dyn Handler, header: &Header, operation: Operation<'_>) -> Reply {
    let _span = enter_span(header);
    handler.call(header, operation)
}

/// Calls [`Handler::fill`]. The returned length never exceeds `out`.
pub(crate) fn fill(handler: &dyn Handler, header: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize, Errno> {
    let _span = enter_span(header);
    handler.fill(header, bulk, out).map(|filled| filled.min(out.len()))
}

/// Calls [`Handler::forget`].
pub(crate) fn forget(handler: &dyn Handler, header: &Header, forgotten: &[Forget]) {
    let _span = enter_span(header);
    handler.forget(forgotten);
}

/// Calls [`Handler::interrupt`] for the request `unique`. `header` is that of the INTERRUPT itself.
pub(crate) fn interrupt(handler: &dyn Handler, header: &Header, unique: u64) {
    let _span = enter_span(header);
    handler.interrupt(unique);
}

/// Logs a malformed request, and returns the reply to it.
pub(crate) fn reject(header: &Header, error: ParseError) -> Reply {
    tracing::error!("malformed FUSE request {} ({}): {error}", header.unique, header.name());
    Reply::Error(Errno::EPROTO)
}

/// Enters the request's debug-level span.
///
/// With debug logging off, this costs one atomic load. Even a disabled span would cost more, because `tracing`'s `log`
/// feature makes it check for a logger on creation, entry and exit.
#[inline]
fn enter_span(header: &Header) -> Option<EnteredSpan> {
    (LevelFilter::current() >= LevelFilter::DEBUG).then(|| {
        let Header { unique, node: inode, pid, .. } = *header;
        tracing::debug_span!("request", unique, opcode = header.name(), inode, pid).entered()
    })
}

/// Parses the inodes that FORGET or BATCH_FORGET lists.
fn forgotten(request: &Request<'_>) -> Result<Vec<Forget>, ParseError> {
    let mut read = Reader::new(request.operation);
    if request.header.opcode == opcode::FORGET {
        return Ok(vec![Forget { node: request.header.node, lookups: read.u64()? }]);
    }
    let count = read.u32()? as usize;
    let mut list = Reader::new(request.payload);
    // Size the allocation by the payload, because the count may be wrong.
    let mut forgets = Vec::with_capacity(count.min(request.payload.len() / 16));
    for _ in 0..count {
        forgets.push(Forget { node: list.u64()?, lookups: list.u64()? });
    }
    Ok(forgets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::tests::message;
    use parking_lot::Mutex;

    #[derive(Default)]
    struct Recorder(Mutex<Vec<Forget>>);

    impl Handler for Recorder {
        fn call(&self, _header: &Header, _operation: Operation<'_>) -> Reply {
            Reply::Done
        }
        fn fill(&self, _header: &Header, _bulk: Bulk, out: &mut [u8]) -> Result<usize, Errno> {
            out.fill(7);
            Ok(out.len() + 100)
        }
        fn forget(&self, forgotten: &[Forget]) {
            self.0.lock().extend(forgotten);
        }
    }

    fn run(handler: &Recorder, message: &[u8], out: &mut [u8]) -> Option<Encoded> {
        let header = Header::parse(message).unwrap();
        finish(handler, begin(handler, Request::from_message(message), header), out)
    }

    fn words(words: &[u64]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_ne_bytes()).collect()
    }

    #[test]
    fn single_and_batch_forgets_get_no_reply() {
        let handler = Recorder::default();
        assert_eq!(run(&handler, &message(opcode::FORGET, 5, &words(&[3])), &mut []), None);
        assert_eq!(run(&handler, &message(opcode::BATCH_FORGET, 0, &words(&[2, 6, 1, 7, 2])), &mut []), None);
        let forget = |node, lookups| Forget { node, lookups };
        assert_eq!(*handler.0.lock(), [forget(5, 3), forget(6, 1), forget(7, 2)]);
    }

    #[test]
    fn a_batch_with_an_inflated_count_is_rejected_entirely() {
        let handler = Recorder::default();
        let reply = run(&handler, &message(opcode::BATCH_FORGET, 0, &words(&[u64::from(u32::MAX), 6, 1])), &mut []);
        assert_eq!(reply, Some(Encoded::failed(Errno::EPROTO)));
        assert!(handler.0.lock().is_empty());
    }

    #[test]
    fn a_read_larger_than_the_buffer_fails_instead_of_looking_like_the_end_of_the_file() {
        let read = |size| message(opcode::READ, 5, &words(&[1, 2, size, 0, 0]));
        assert_eq!(run(&Recorder::default(), &read(17), &mut [0; 16]), Some(Encoded::failed(Errno::EIO)));
        assert_eq!(run(&Recorder::default(), &read(16), &mut [0; 16]), Some(Encoded { error: 0, len: 16 }));
    }

    #[test]
    fn bulk_replies_never_exceed_the_requested_size() {
        let mut read = words(&[1, 2, 4, 0, 0]);
        read.truncate(40);
        let mut out = [0; 16];
        let reply = run(&Recorder::default(), &message(opcode::READ, 5, &read), &mut out);
        assert_eq!(reply, Some(Encoded { error: 0, len: 4 }));
        assert_eq!(out, [7, 7, 7, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }
}
