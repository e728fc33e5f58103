//! Lets a command use a secret that it cannot read.
//!
//! The command has a *stand-in*. For a host that has a secret, and for no other, the relay ends the command's TLS with a
//! certificate of its own (`tls`), and forwards each HTTP request over a second connection (`exchange`). With
//! `Authorization: Bearer STAND-IN` in a push, for example:
//!
//! 1. `credentials` finds the stand-in, and refuses any other credential.
//! 2. `forge` classifies the request. As it is a push, `push` reads and checks the refs at the start of its body.
//! 3. The value takes the stand-in's place, and the request goes to the verified server.
//! 4. `redact` removes the value from the response, which `bodies` streams back.

mod bodies;
mod credentials;
mod denial;
pub(crate) mod exchange;
mod forge;
mod graphql;
mod interceptor;
mod key_store;
mod lfs;
mod pull_requests;
mod push;
mod redact;
mod settings;
#[cfg(test)]
mod tests;
mod tls;
mod verifier;

pub use interceptor::Interceptor;
pub use settings::{PushRule, Secret, SecretValue, Settings, canonical_host};
pub use tls::Roots;
