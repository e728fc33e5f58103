//! The commands that give, take, list and explain rights on files.

pub mod grant;
pub mod grants;
pub mod revoke;
pub mod why;
