//! A server and its clients in one process, on a real volume and over TLS.
#![allow(unreachable_pub, reason = "a program has no API")]
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "tests")]

mod caching;
mod delegation;
mod fixture;
mod hostile;
mod recovery;
