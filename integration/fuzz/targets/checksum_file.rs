//! The checksum files of blobs. Both ways of verifying a blob against one must agree.

use nexus_content::fuzz::{FrameChecksums, StreamVerifier};
use nexus_kernel::BlobId;

use crate::{round_trip, seal_trailer};

const BLOB: BlobId = BlobId(7);
static CONTENT: [u8; 70_000] = [0; 70_000];

pub fn seeds() -> Vec<Vec<u8>> {
    let shapes = [(0, 4096), (1, 8192), (9000, 4096), (CONTENT.len(), 64 << 10)];
    shapes.map(|(len, frame_bytes)| FrameChecksums::from_bytes(BLOB, &CONTENT[..len], frame_bytes).encode()).into()
}

pub fn run(input: &[u8]) -> bool {
    let mut bytes = input.to_vec();
    seal_trailer(&mut bytes);
    let decode = |bytes: &[u8]| FrameChecksums::decode(BLOB, bytes);
    let Some(sums) = round_trip(&bytes, decode, |sums| Ok(sums.encode())) else { return false };
    assert_eq!(sums.coarser(64 << 10).len() as u64, sums.len.div_ceil(64 << 10));
    if let Some(content) = CONTENT.get(..sums.len as usize) {
        let mut stream = StreamVerifier::of(sums.clone());
        assert_eq!(content.chunks(5000).all(|chunk| stream.pass(chunk).is_ok()), sums.check(0, content).is_ok());
    }
    true
}
