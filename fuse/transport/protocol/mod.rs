//! The FUSE wire format: parses requests and encodes replies. Does no I/O.

pub mod abi;
pub mod attr;
pub mod file_attr;
pub mod init;
pub mod listing;
pub mod operation;
pub mod reader;
pub mod reply;
pub mod request;
#[cfg(test)]
pub mod tests;
pub mod writer;
