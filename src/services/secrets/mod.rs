//! Finds the secrets in files, and removes or masks them before a run sees the text.
//!
//! [`credentials`] recognises passwords and tokens in settings files, and [`dotenv`] masks all values of a dotenv file.
//! Neither reads a file. `nexus-relay` puts the real values into requests.

pub mod credentials;
pub mod dotenv;
