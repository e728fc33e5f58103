//! A transparent network allow-list for a command in an empty network namespace.
//!
//! Every address is local in the command's namespace (`namespace`), so no packet leaves it. The [`Relay`] runs outside
//! and owns a few sockets inside. It answers a DNS query for an allowed name with a stand-in address (`dns`,
//! `stand_in`), accepts connections to that address (`gateway`, `server`), connects from outside by name (`outside`,
//! `proxy`), and copies the bytes (`pump`). TLS is intercepted only for hosts with `secrets`. For the others, the name
//! that the client asks for is checked (`hello`). Linux refuses everything else at once, and the relay reads those
//! refusals in order to report them (`monitor`).
//!
//! ```no_run
//! # fn example(inside: nexus_relay::Inside) -> Result<(), Box<dyn std::error::Error>> {
//! // In the sandbox's first process:
//! let monitor = nexus_relay::prepare_namespace()?;
//! // In the process that stays outside:
//! let rules = nexus_relay::Rules { allow_host: vec!["@rust".into()], ..Default::default() };
//! let relay = nexus_relay::Relay::start(&[rules], inside, monitor, None)?;
//! // When the command has ended:
//! relay.finish();
//! for connection in relay.take_events() {
//!     println!("{} {}", connection.host, connection.sent_bytes);
//! }
//! # Ok(())
//! # }
//! ```

mod address;
mod bypass;
mod dns;
mod error;
mod events;
mod gateway;
mod hello;
mod lookups;
mod monitor;
mod namespace;
mod outside;
mod proxy;
mod pump;
mod rules;
pub mod secrets;
mod server;
mod services;
mod session;
mod stand_in;

pub use events::{Connection, NOT_ALLOWED, OVERFLOW_HOST, PUBLISHED_HOST, SANDBOX_ENDED, SentRequest};
pub use gateway::Inside;
pub use namespace::prepare_namespace;
pub use proxy::PROXY_VARIABLES;
pub use rules::{HostSet, Rules, SETS, check_host};
pub use server::Relay;
pub use stand_in::RESOLV_CONF;
