//! The released encodings that carry data in strings. No other code knows their syntax.
//!
//! They are still written, because released structs cannot get fields, and because older daemons share the database
//! and must refuse the rules that they cannot enforce. A request or record is decoded where it comes in, and encoded
//! where it goes out.

mod connection;
mod rules;
#[cfg(test)]
mod tests;

pub use connection::is_denied_connection;
pub use rules::{DecodedScope, StoredLimits, UnknownRule, is_containment};
