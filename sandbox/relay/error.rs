//! The errors of this crate.

use std::io;
use std::net::SocketAddr;

/// Why a rule is invalid, or why the relay cannot apply it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot allow the host {text:?}: {problem}")]
    BadHost { text: String, problem: &'static str },
    #[error("there is no host set {name:?}: use one of {known}")]
    UnknownSet { name: String, known: String },
    #[error("cannot allow or publish port 0: use a port from 1 to 65535")]
    PortZero,
    #[error("cannot publish port {port}: a rule also leads that port out of the sandbox; use another port for one")]
    PublishedAndAllowed { port: u16 },
    #[error("cannot publish port {port}: it is already in use on this machine; stop that server or use another port")]
    PortTaken { port: u16 },
    #[error("cannot publish port {port}: {source}")]
    Publish { port: u16, source: io::Error },
    #[error("cannot listen on {address} in the sandbox: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot start the network relay: {0}")]
    Start(#[source] io::Error),
    #[error("cannot allow a host: the sandbox has ended")]
    Finished,
}

/// Why one connection was not made, or was cut.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum Refusal {
    /// The rules or the limits forbid it.
    #[error("{0}")]
    Denied(String),
    /// It was allowed, but did not work.
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}
