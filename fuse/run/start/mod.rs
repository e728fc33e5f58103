//! Follows a run from its start to its end.

pub mod logins;
pub mod session;
pub mod summary;
