//! The INIT handshake: negotiates capabilities and limits with Linux.

use serde::{Deserialize, Serialize};

use crate::abi::{self, init};
use crate::protocol::reader::Reader;
use crate::protocol::request::{ParseError, Request};
use crate::protocol::writer::Writer;

/// The connection parameters that a file system requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Capabilities from [`abi::init`] to enable if Linux offers them.
    pub wanted: u64,
    /// Size of the largest READ and WRITE in bytes: at most 1 MiB unless the sysctl `fs.fuse.max_pages_limit` is
    /// raised. It is rounded down to whole pages. Mount with [`Settings::max_read`].
    pub max_transfer: u32,
    /// The most bytes that Linux may read ahead.
    pub max_readahead: u32,
    /// The most background requests (readahead, asynchronous I/O) in flight. All file reads stall at this limit, so it
    /// must exceed the number of requests that may be waiting for an unresponsive store.
    pub max_background: u16,
    /// Allows early replies with [`Notifier::interrupted`](crate::Notifier::interrupted). All threads then share one
    /// device descriptor, because Linux accepts a reply only on the descriptor that read the request.
    pub answers_early: bool,
}

/// With this many background requests in flight, Linux skips work that is not urgent.
const CONGESTION_THRESHOLD: u16 = 48;

impl Default for Settings {
    fn default() -> Settings {
        Settings { wanted: 0, max_transfer: 1 << 20, max_readahead: 1 << 20, max_background: 448, answers_early: false }
    }
}

impl Settings {
    /// The value for the mount option `max_read`, given the limit that the user asked for. It keeps every READ within
    /// the session's buffers, and is at least one page, because Linux cannot read ahead in less.
    pub fn max_read(&self, limit: Option<u32>) -> u32 {
        whole_pages(self.max_transfer.min(limit.unwrap_or(u32::MAX)), page_bytes())
    }
}

/// The version, limits and capabilities that Linux offers in INIT.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Offer {
    pub major: u32,
    pub minor: u32,
    pub max_readahead: u32,
    pub flags: u64,
}

impl Offer {
    pub fn parse(request: &Request<'_>) -> Result<Offer, ParseError> {
        let mut read = Reader::new(request.operation);
        let (major, minor, max_readahead, low) = (read.u32()?, read.u32()?, read.u32()?, read.u32()?);
        let mut flags = u64::from(low);
        if flags & init::INIT_EXT != 0 {
            flags |= u64::from(Reader::new(request.payload).u32().unwrap_or(0)) << 32;
        }
        Ok(Offer { major, minor, max_readahead, flags })
    }
}

/// The parameters that both sides use after INIT.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Negotiated {
    pub minor: u32,
    pub flags: u64,
    pub max_transfer: u32,
    pub max_readahead: u32,
    pub max_background: u16,
    max_pages: u16,
    buffer_bytes: u32,
}

impl Negotiated {
    /// Grants `settings` as far as `offer` allows. Enables io_uring if `ring` is set.
    pub fn new(settings: &Settings, offer: &Offer, ring: bool) -> Negotiated {
        Negotiated::with_page_size(settings, offer, ring, page_bytes())
    }

    fn with_page_size(settings: &Settings, offer: &Offer, ring: bool, page: u32) -> Negotiated {
        // The session's guarantees to its handler depend on these capabilities.
        let always = init::BIG_WRITES | init::MAX_PAGES | init::INIT_EXT | init::SETXATTR_EXT | init::ABORT_ERROR;
        let mut flags = (settings.wanted & !init::OVER_IO_URING | always) & offer.flags;
        if ring {
            flags |= init::OVER_IO_URING & offer.flags;
        }
        // Without MAX_PAGES, Linux limits a request to 32 pages.
        let wanted = whole_pages(settings.max_transfer, page);
        let max_pages =
            if flags & init::MAX_PAGES != 0 { u16::try_from(wanted / page).unwrap_or(u16::MAX) } else { 32 };
        let request_bytes = u32::from(max_pages).saturating_mul(page);
        Negotiated {
            minor: offer.minor.min(abi::MINOR_NEWEST),
            flags,
            max_transfer: wanted.min(request_bytes),
            max_readahead: settings.max_readahead.min(offer.max_readahead),
            max_background: settings.max_background,
            max_pages,
            buffer_bytes: wanted.max(request_bytes),
        }
    }

    /// The most bytes of names and data in one request or reply, computed as Linux does for ring buffers. It covers
    /// `max_read` whatever was negotiated, because that was fixed at mount time, before the handshake.
    pub(crate) fn payload(&self) -> usize {
        (self.buffer_bytes as usize).max(abi::MIN_READ_BUFFER)
    }

    /// The number of background requests at which Linux considers the connection congested.
    pub(crate) fn congestion_threshold(&self) -> u16 {
        self.max_background.min(CONGESTION_THRESHOLD)
    }

    /// Encodes `fuse_init_out`. Returns its size, or `None` if it does not fit.
    pub fn encode(&self, buffer: &mut [u8]) -> Option<usize> {
        let mut out = Writer::new(buffer);
        out.u32(abi::VERSION).u32(self.minor).u32(self.max_readahead).u32(self.flags as u32);
        out.u16(self.max_background).u16(self.congestion_threshold()).u32(self.max_transfer).u32(1);
        out.u16(self.max_pages).u16(0).u32((self.flags >> 32) as u32).zeros(28);
        out.finish()
    }
}

/// The machine's page size: 4, 16 or 64 KiB. Linux counts the size of requests in pages.
fn page_bytes() -> u32 {
    rustix::param::page_size() as u32
}

/// Rounds down to whole pages, but to at least one.
fn whole_pages(bytes: u32, page: u32) -> u32 {
    (bytes / page).max(1) * page
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::tests::message;

    fn offer(flags: u64) -> Offer {
        let words = [7, 45, 1 << 20, flags as u32, (flags >> 32) as u32];
        let mut body: Vec<u8> = words.iter().flat_map(|word: &u32| word.to_ne_bytes()).collect();
        body.resize(64, 0);
        Offer::parse(&Request::from_message(&message(abi::opcode::INIT, 0, &body)).unwrap()).unwrap()
    }

    const ALL: u64 = u64::MAX;

    #[test]
    fn only_offered_and_wanted_capabilities_are_enabled() {
        let settings = Settings { wanted: init::ASYNC_READ | init::CREATE_SUPP_GROUP, ..Settings::default() };
        let negotiated = Negotiated::new(&settings, &offer(ALL), false);
        assert_eq!(negotiated.flags & init::ASYNC_READ, init::ASYNC_READ);
        assert_eq!(negotiated.flags & init::CREATE_SUPP_GROUP, init::CREATE_SUPP_GROUP);
        assert_eq!(negotiated.flags & (init::WRITEBACK_CACHE | init::OVER_IO_URING), 0);
        let negotiated = Negotiated::new(&settings, &offer(ALL & !init::ASYNC_READ), true);
        assert_eq!(negotiated.flags & init::ASYNC_READ, 0);
        assert_ne!(negotiated.flags & init::OVER_IO_URING, 0);
        assert_eq!(Negotiated::new(&settings, &offer(0), true).flags, 0);
    }

    #[test]
    fn flags_above_32_count_only_with_the_extension() {
        assert_eq!(offer(init::OVER_IO_URING).flags, 0);
        assert_eq!(offer(init::OVER_IO_URING | init::INIT_EXT).flags, init::OVER_IO_URING | init::INIT_EXT);
    }

    #[test]
    fn an_offer_without_the_extension_is_parsed() {
        let words = [7, 31, 1 << 17, init::ASYNC_READ as u32];
        let body: Vec<u8> = words.iter().flat_map(|word: &u32| word.to_ne_bytes()).collect();
        let offer = Offer::parse(&Request::from_message(&message(abi::opcode::INIT, 0, &body)).unwrap()).unwrap();
        assert_eq!((offer.minor, offer.flags), (31, init::ASYNC_READ));
    }

    #[test]
    fn the_reply_matches_fuse_init_out() {
        let negotiated = Negotiated::with_page_size(&Settings::default(), &offer(ALL), true, 4096);
        let mut buffer = [0; 128];
        assert_eq!(negotiated.encode(&mut buffer), Some(64));
        assert_eq!(&buffer[20..24], &(1_u32 << 20).to_ne_bytes(), "max_write");
        assert_eq!(&buffer[28..30], &256_u16.to_ne_bytes(), "max_pages");
        assert_eq!(&buffer[32..36], &(1_u32 << 9).to_ne_bytes(), "flags2");
        assert_eq!(Negotiated::with_page_size(&Settings::default(), &offer(0), false, 4096).max_transfer, 131_072);
    }

    #[test]
    fn buffers_hold_the_largest_request_at_every_page_size() {
        for page in [4 << 10, 16 << 10, 64 << 10] {
            let negotiated = Negotiated::with_page_size(&Settings::default(), &offer(ALL), true, page);
            let mut reply = [0; 64];
            negotiated.encode(&mut reply).unwrap();
            let max_pages = u32::from(u16::from_ne_bytes([reply[28], reply[29]]));
            assert_eq!((max_pages * page, negotiated.payload()), (1 << 20, 1 << 20), "pages of {page}");
            let without_max_pages = Negotiated::with_page_size(&Settings::default(), &offer(0), false, page);
            assert_eq!(without_max_pages.payload(), (32 * page as usize).max(1 << 20), "pages of {page}");
        }
    }

    #[test]
    fn max_read_is_whole_pages_within_the_buffer() {
        let (settings, page) = (Settings::default(), page_bytes());
        assert_eq!(settings.max_read(None), 1 << 20);
        assert_eq!(settings.max_read(Some(u32::MAX)), 1 << 20);
        assert_eq!(settings.max_read(Some(2 * page + 1)), 2 * page);
        assert_eq!(settings.max_read(Some(page / 4)), page);
    }
}
