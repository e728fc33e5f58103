//! The encodings that carry data in strings. No other code knows their syntax.
//!
//! They are the stored forms, and those that 0.5.0 sends and expects. Rules are strings so that a node which shares the
//! database refuses those that it cannot enforce, whereas it might skip an unknown field.

mod connection;
mod rules;
#[cfg(test)]
mod tests;

pub(crate) use connection::is_denied_connection;
pub(crate) use rules::{StoredLimits, StoredScope, UnknownRule, is_containment};
