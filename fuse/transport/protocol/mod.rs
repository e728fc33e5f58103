//! The FUSE wire format: parses requests and encodes replies. Does no I/O.

pub mod abi;
pub(crate) mod attr;
pub(crate) mod file_attr;
pub(crate) mod init;
pub(crate) mod listing;
pub(crate) mod operation;
pub(crate) mod reader;
pub(crate) mod reply;
pub(crate) mod request;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod writer;
