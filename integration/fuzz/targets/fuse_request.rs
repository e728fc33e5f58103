//! FUSE requests, from framing to dispatch. `/dev/fuse` and io_uring must frame a request alike.

use nexus_fuse_transport::abi::{self, IN_HEADER, opcode};
use nexus_fuse_transport::fuzz::{Negotiated, Offer, Request, begin, finish};
use nexus_fuse_transport::{Bulk, Errno, Forget, Handler, Header, Operation, Reply, Settings};

/// Linux is the only encoder of requests, so these are the shortest valid ones that consist of zeros, with and without
/// the extension that lists groups.
pub fn seeds() -> Vec<Vec<u8>> {
    let groups = [16, abi::EXT_GROUPS, 1, 100].map(u32::to_ne_bytes).concat();
    let shortest = |opcode: u32, extension: &[u8]| {
        let mut header = [0; IN_HEADER];
        header[4..8].copy_from_slice(&opcode.to_ne_bytes());
        header[36..38].copy_from_slice(&(extension.len() as u16 / 8).to_ne_bytes());
        (0..128).map(|len| [&header[..], &vec![0; len], extension].concat()).find(|message| run(message)).unwrap()
    };
    (1..=opcode::COPY_FILE_RANGE_64).flat_map(|opcode| [shortest(opcode, &[]), shortest(opcode, &groups)]).collect()
}

pub fn run(input: &[u8]) -> bool {
    let Some(rest) = input.get(4..) else { return false };
    let message = [&(input.len() as u32).to_ne_bytes(), rest].concat();
    let (ring_header, payload) = input.split_at(input.len().min(abi::RING_HEADER));
    let others =
        [Request::from_message(input), Request::from_older_message(&message), Request::from_ring(ring_header, payload)];
    for request in others.into_iter().flatten() {
        dispatch(request);
    }

    let Ok(device) = Request::from_message(&message) else { return false };
    let mut ring_header = [0; abi::RING_HEADER];
    ring_header[..IN_HEADER].copy_from_slice(&message[..IN_HEADER]);
    ring_header[abi::RING_OP_AT..][..device.operation.len()].copy_from_slice(device.operation);
    let ring = Request::from_ring(&ring_header, &message[IN_HEADER + device.operation.len()..]).unwrap();
    assert_eq!(
        (ring.header, ring.operation, ring.payload, ring.extensions),
        (device.header, device.operation, device.payload, device.extensions)
    );
    dispatch(device)
}

/// Returns whether the arguments were valid.
fn dispatch(request: Request<'_>) -> bool {
    let mut buffer = [0; 256];
    if request.header.opcode == opcode::INIT {
        Negotiated::new(&Settings::default(), &Offer::parse(&request).unwrap(), true).encode(&mut buffer).unwrap();
    }
    let Some(reply) = finish(&Sink, begin(&Sink, Ok(request), request.header), &mut buffer) else { return true };
    assert!(reply.len <= buffer.len() && reply.error <= 0);
    reply.error != -Errno::EPROTO.number()
}

struct Sink;

impl Handler for Sink {
    fn call(&self, _: &Header, _: Operation<'_>) -> Reply {
        Reply::Silence
    }

    fn fill(&self, _: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize, Errno> {
        assert!(out.len() <= bulk.size() as usize);
        Ok(out.len())
    }

    fn forget(&self, _: &[Forget]) {}
}
