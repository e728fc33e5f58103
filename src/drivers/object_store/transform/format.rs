//! The object format of a compressed or encrypted blob: independently compressed and then encrypted frames, a table of
//! their lengths, and a footer.
//!
//! ```text
//! frame 0, frame 1, ...      65,536 bytes of the blob each; the last may be shorter
//! table                      a u32 per frame: its stored length, with the highest bit set if compressed
//! footer                     96 bytes, integers big-endian:
//!   magic "NXSCODED"  version u8 (1)  compression u8  encrypted u8  0 u8  frames u32
//!   blob length u64  key id 8 bytes  salt 32 bytes  0 [16]  tag 16 bytes
//! ```
//!
//! The tag is the AES-256-GCM tag of the table and footer, or their zero-padded CRC-32C without encryption. Frame `n`
//! uses nonce `n` with the object's key. Its associated data is the blob's id and length and the frame's number and
//! table entry, so frames and objects cannot be swapped or truncated.

use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::KeyId;

use super::keys::Cipher;

/// The frame size, which is the same as for checksums and the cache.
pub(super) const FRAME: u64 = 64 << 10;
/// Bytes of the footer.
pub(super) const FOOTER: usize = 96;
/// Bytes of the salt.
pub(super) const SALT: usize = 32;
/// Bytes that encryption adds to a frame, and the length of a tag.
pub(super) const TAG: usize = 16;
/// The largest supported blob. Its table is 4 MiB.
pub(super) const MAX_BYTES: u64 = FRAME << 20;
/// Marks a compressed frame in the table.
const COMPRESSED: u32 = 1 << 31;
/// The nonce for authenticating the table and footer.
const FOOTER_MESSAGE: u64 = 1 << 63;

const MAGIC: &[u8; 8] = b"NXSCODED";
const VERSION: u8 = 1;

/// How frames are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// LZ4's block format: fast.
    Lz4,
    /// Zstandard at this level, 1 to 19: smaller output.
    Zstd(u8),
}

impl Compression {
    fn number(self) -> u8 {
        match self {
            Compression::None => 0,
            Compression::Lz4 => 1,
            Compression::Zstd(_) => 2,
        }
    }

    /// Compresses a frame. Returns `None` if that does not make it smaller.
    fn compress(self, plain: &[u8]) -> Option<Vec<u8>> {
        let small = match self {
            Compression::None => return None,
            Compression::Lz4 => lz4_flex::block::compress(plain),
            Compression::Zstd(level) => zstd::bulk::compress(plain, i32::from(level)).ok()?,
        };
        (small.len() < plain.len()).then_some(small)
    }

    /// Decompresses a frame of `len` bytes. Returns `None` if the input is invalid.
    fn decompress(self, small: &[u8], len: usize) -> Option<Vec<u8>> {
        let plain = match self {
            Compression::None => return None,
            Compression::Lz4 => lz4_flex::block::decompress(small, len).ok()?,
            Compression::Zstd(_) => zstd::bulk::decompress(small, len).ok()?,
        };
        (plain.len() == len).then_some(plain)
    }
}

/// A decoded footer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Footer {
    pub compression: Compression,
    /// The key's id, if the object is encrypted.
    pub key: Option<KeyId>,
    pub frames: u32,
    pub len: u64,
    pub salt: [u8; SALT],
}

impl Footer {
    /// Everything but the tag.
    fn head(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FOOTER);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&[VERSION, self.compression.number(), u8::from(self.key.is_some()), 0]);
        out.extend_from_slice(&self.frames.to_be_bytes());
        out.extend_from_slice(&self.len.to_be_bytes());
        out.extend_from_slice(&self.key.unwrap_or_default());
        out.extend_from_slice(&self.salt);
        out.resize(FOOTER - TAG, 0);
        out
    }

    /// Bytes of table and footer.
    pub(super) fn tail_len(&self) -> u64 {
        4 * u64::from(self.frames) + FOOTER as u64
    }

    /// Table and footer, as they are stored.
    pub(super) fn encode(&self, table: &[u32], id: BlobId, cipher: Option<&Cipher>) -> Option<Vec<u8>> {
        let mut out: Vec<u8> = table.iter().flat_map(|entry| entry.to_be_bytes()).collect();
        out.extend(self.head());
        let mut tag = Vec::new();
        match cipher {
            Some(cipher) => cipher.seal(FOOTER_MESSAGE, &context(id, &out), &mut tag)?,
            None => {
                tag.extend(crc32c(&out).to_be_bytes());
                tag.resize(TAG, 0);
            }
        }
        out.extend(tag);
        Some(out)
    }

    /// Parses the last bytes of an object. The result is not yet authenticated.
    pub(super) fn parse(bytes: &[u8; FOOTER]) -> Result<Footer, &'static str> {
        let mut rest = bytes.as_slice();
        let mut take = |n: usize| -> &[u8] {
            let (head, tail) = rest.split_at_checked(n).unwrap_or_default();
            rest = tail;
            head
        };
        if take(8) != MAGIC {
            return Err("it was not written by Nexus with compression or encryption");
        }
        let (version, compression, encrypted) = match take(4) {
            [version, compression, encrypted, _] => (*version, *compression, *encrypted),
            _ => return Err("it is truncated"),
        };
        if version != VERSION {
            return Err("its format is unknown");
        }
        let compression = match compression {
            0 => Compression::None,
            1 => Compression::Lz4,
            2 => Compression::Zstd(0),
            _ => return Err("its compression is unknown"),
        };
        let number = |bytes: &[u8]| bytes.iter().fold(0u64, |sum, byte| (sum << 8) | u64::from(*byte));
        let (frames, len) = (number(take(4)) as u32, number(take(8)));
        let key: KeyId = take(8).try_into().unwrap_or_default();
        let salt: [u8; SALT] = take(SALT).try_into().unwrap_or_default();
        if len > MAX_BYTES || u64::from(frames) != len.div_ceil(FRAME) {
            return Err("its length is invalid");
        }
        Ok(Footer { compression, key: (encrypted == 1).then_some(key), frames, len, salt })
    }

    /// Authenticates the table and footer at the end of an object, and returns the table.
    pub(super) fn open_table(
        &self,
        tail: &[u8],
        id: BlobId,
        cipher: Option<&Cipher>,
    ) -> Result<Vec<u32>, &'static str> {
        let (body, tag) = tail.split_at_checked(tail.len().saturating_sub(TAG)).ok_or("it is truncated")?;
        let genuine = match cipher {
            Some(cipher) => cipher.open(FOOTER_MESSAGE, &context(id, body), &mut tag.to_vec()).is_some(),
            None => tag.strip_prefix(&crc32c(body).to_be_bytes()).is_some_and(|rest| rest.iter().all(|b| *b == 0)),
        };
        if !genuine {
            return Err("its table or footer fails verification");
        }
        let table = body.get(..4 * self.frames as usize).ok_or("it is truncated")?;
        Ok(table.chunks(4).map(|entry| entry.iter().fold(0, |sum, byte| (sum << 8) | u32::from(*byte))).collect())
    }

    /// Bytes of frame `n` of the blob.
    fn frame_len(&self, n: u64) -> usize {
        self.len.saturating_sub(n * FRAME).min(FRAME) as usize
    }

    /// Encodes frame `n`. Returns its table entry and its stored bytes.
    pub(super) fn encode_frame(
        &self,
        n: u64,
        plain: &[u8],
        id: BlobId,
        cipher: Option<&Cipher>,
    ) -> Option<(u32, Vec<u8>)> {
        let small = self.compression.compress(plain);
        let flag = if small.is_some() { COMPRESSED } else { 0 };
        let mut stored = small.unwrap_or_else(|| plain.to_vec());
        let added = if cipher.is_some() { TAG } else { 0 };
        let entry = flag | u32::try_from(stored.len() + added).ok()?;
        if let Some(cipher) = cipher {
            cipher.seal(n, &self.frame_context(n, entry, id), &mut stored)?;
        }
        Some((entry, stored))
    }

    /// Decodes frame `n`. Returns `None` if it is corrupt or fails authentication.
    pub(super) fn decode_frame(
        &self,
        n: u64,
        entry: u32,
        stored: &[u8],
        id: BlobId,
        cipher: Option<&Cipher>,
    ) -> Option<Vec<u8>> {
        let mut bytes = stored.to_vec();
        if let Some(cipher) = cipher {
            let len = cipher.open(n, &self.frame_context(n, entry, id), &mut bytes)?.len();
            bytes.truncate(len);
        }
        let len = self.frame_len(n);
        match entry & COMPRESSED {
            0 => (bytes.len() == len).then_some(bytes),
            _ => self.compression.decompress(&bytes, len),
        }
    }

    fn frame_context(&self, n: u64, entry: u32, id: BlobId) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        for number in [id.0, self.len, n, u64::from(entry)] {
            out.extend(number.to_be_bytes());
        }
        out
    }
}

/// The stored length in a table entry.
pub(super) fn stored_len(entry: u32) -> u64 {
    u64::from(entry & !COMPRESSED)
}

fn context(id: BlobId, body: &[u8]) -> Vec<u8> {
    [&id.0.to_be_bytes(), body].concat()
}

fn crc32c(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}
