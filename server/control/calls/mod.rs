//! Typed requests: each constructor pairs a request with the type of its reply. [`Client::call`] sends one.
//!
//! A request whose reply says nothing needs no constructor, and neither does one whose result is streamed.
//!
//! [`Client::call`]: crate::Client::call

mod call;
mod runs;
mod services;
mod snapshots;
mod volume;
mod zones;

pub use call::{Call, unexpected};
pub use runs::*;
pub use services::*;
pub use snapshots::*;
pub use volume::*;
pub use zones::*;
