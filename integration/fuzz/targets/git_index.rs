//! Git's index, without its checksum.

use nexus_history::rules::git::index::Index;

const ID_BYTES: [usize; 2] = [20, 32];

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for id_bytes in ID_BYTES {
        // The encoder writes neither version 4 nor extensions.
        let mut body = b"DIRC\0\0\0\x04\0\0\0\x03".to_vec();
        for flags_and_path in [&b"\0\x03\0a/b\0"[..], b"\x10\x03\x01c\0", b"\x40\x01\x20\0\x03z\0"] {
            body.resize(body.len() + 40 + id_bytes, 7);
            body.extend_from_slice(flags_and_path);
        }
        body.extend_from_slice(b"TREE\0\0\0\x02ab");
        let mut encoded = parse(&body, id_bytes).unwrap().encode();
        encoded.truncate(encoded.len() - id_bytes);
        seeds.extend([body, encoded]);
    }
    seeds
}

/// A checksum of zeros is valid for any content.
fn parse(body: &[u8], id_bytes: usize) -> Option<Index> {
    let mut file = body.to_vec();
    file.resize(body.len() + id_bytes, 0);
    Index::parse(&file)
}

pub fn run(input: &[u8]) -> bool {
    let Some(index) = ID_BYTES.into_iter().find_map(|id_bytes| parse(input, id_bytes)) else { return false };
    let mut encoded = index.encode();
    let mut again = Index::parse(&encoded).unwrap();
    assert_eq!(again.paths, index.paths);
    assert_eq!(again.encode(), encoded);
    again.distrust_since(0);
    assert_eq!(again.paths, index.paths, "only cached attributes may change");
    *encoded.last_mut().unwrap() ^= 1;
    assert!(Index::parse(&encoded).is_none(), "a wrong checksum is accepted");
    true
}
