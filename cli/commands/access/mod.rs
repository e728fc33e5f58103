//! The commands that give, take, list and explain rights on files.

pub(super) mod grant;
pub(super) mod grants;
pub(super) mod revoke;
pub(super) mod why;
