//! A [`Connection`] as the detail of its event.
//!
//! The detail reads like English, but it is a format, and its words never change. The fields have no other place: the
//! journal and the hash chain encode a fixed list of columns, and older daemons and commands select and decode this text.

use std::fmt;

use sea_query::{Expr, ExprTrait};

use crate::api::{Connection, Event};
use crate::db::column;

/// The reason that the relay gives if no rule names the destination.
const NO_RULE: &str = "not allowed";

/// The condition that selects the stored events of denied connections.
pub fn is_denied_connection() -> Expr {
    column("op").eq(Connection::OP).and(column("detail").like(format!("{}%", Connection::DENIED)))
}

impl Event {
    /// The connection that the event records, if it records one.
    pub fn connection(&self) -> Option<Connection> {
        if self.op != Connection::OP {
            return None;
        }
        Connection::parse(&self.detail)
    }
}

impl Connection {
    /// Starts the detail of an attempt that was denied.
    pub const DENIED: &str = "denied ";

    /// The operation of a request to a host with a secret.
    pub const REQUEST_OP: &str = "request";

    /// A request to a host with a secret. Released reports carry only connections, so it travels as one whose `host` is
    /// the event's detail. No real host has a space.
    pub fn of_request(method: &str, url: &str, secrets: &[String]) -> Connection {
        let secrets = if secrets.is_empty() { "no secret".to_owned() } else { secrets.join(" and ") };
        Connection { host: format!("{method} {url} with {secrets}"), ..Connection::default() }
    }

    pub fn is_request(&self) -> bool {
        self.host.contains(" https://")
    }

    /// The operation of its event.
    pub fn op(&self) -> &'static str {
        if self.is_request() { Connection::REQUEST_OP } else { Connection::OP }
    }

    /// Whether it was denied because no rule names its destination.
    pub fn lacks_rule(&self) -> bool {
        self.denied.as_deref() == Some(NO_RULE)
    }

    /// Reads the detail of an event.
    pub fn parse(detail: &str) -> Option<Connection> {
        let (verb, rest) = detail.split_once(' ')?;
        let (target, rest) = rest.split_once(", ")?;
        let mut connection = match target.rsplit_once(':') {
            Some((host, port)) => Connection {
                host: host.trim_matches(['[', ']']).into(),
                port: port.parse().ok(),
                ..Connection::default()
            },
            None => Connection { host: target.into(), ..Connection::default() },
        };
        match (verb, rest.split(' ').collect::<Vec<_>>().as_slice()) {
            ("denied", _) => connection.denied = Some(rest.into()),
            ("failed", _) => connection.failed = Some(rest.into()),
            (_, [sent, "bytes", "sent,", received, "received"]) => {
                connection.sent_bytes = sent.parse().ok()?;
                connection.received_bytes = received.parse().ok()?;
            }
            _ => return None,
        }
        Some(connection)
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.denied, &self.failed) {
            (Some(why), _) => write!(out, "{}{}, {why}", Connection::DENIED, self.target()),
            (_, Some(why)) => write!(out, "failed {}, {why}", self.target()),
            _ if self.is_request() => out.write_str(&self.host),
            _ => write!(out, "to {}, {} bytes sent, {} received", self.target(), self.sent_bytes, self.received_bytes),
        }
    }
}
