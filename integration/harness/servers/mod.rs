//! The database and cache servers that tests start on loopback.
//!
//! Each server has a port and a temporary directory of its own. Both outlive a stop, so that it can be restarted. It is
//! killed and its directory removed on drop, or when the test process dies.

mod authority;
mod postgres;
mod process;
mod valkey;

pub use authority::Authority;
pub use postgres::{Postgres, postgres_programs};
pub use process::Process;
pub use valkey::Valkey;
