//! A [`Connection`] as the detail of its event.
//!
//! The detail reads like English, but it is a format, and its words never change. The fields have no other place: the
//! journal and the hash chain encode a fixed list of columns, and queries select events by this text.

use std::fmt;

use sea_query::{Expr, ExprTrait};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::{Connection, Event, SentRequest};
use crate::db::column;

/// The reason that the relay gives if no rule names the destination.
const NO_RULE: &str = "not allowed";
const NO_SECRET: &str = "no secret";

/// The condition that selects the stored events of denied connections.
pub(crate) fn is_denied_connection() -> Expr {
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
    const DENIED: &str = "denied ";

    /// The operation of a request to a host with a secret.
    pub(crate) const REQUEST_OP: &str = "request";

    /// Whether it is a request to a host with a secret.
    pub fn is_request(&self) -> bool {
        self.request.is_some()
    }

    /// The operation of its event.
    pub(crate) fn op(&self) -> &'static str {
        if self.is_request() { Connection::REQUEST_OP } else { Connection::OP }
    }

    /// Whether it was denied because no rule names its destination.
    pub fn lacks_rule(&self) -> bool {
        self.denied.as_deref() == Some(NO_RULE)
    }

    /// Reads the detail of an event.
    fn parse(detail: &str) -> Option<Connection> {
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

    /// Reads the detail of a request.
    fn parse_request(detail: &str) -> Option<Connection> {
        let (method, rest) = detail.split_once(" https://")?;
        let (url, names) = rest.rsplit_once(" with ")?;
        let (host, path) = url.split_at(url.find('/').unwrap_or(url.len()));
        let secrets = if names == NO_SECRET { Vec::new() } else { names.split(" and ").map(String::from).collect() };
        let request = SentRequest { method: method.into(), path: path.into(), secrets };
        Some(Connection { host: host.into(), request: Some(request), ..Connection::default() })
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(SentRequest { method, path, secrets }) = &self.request {
            let secrets = if secrets.is_empty() { NO_SECRET.to_owned() } else { secrets.join(" and ") };
            return write!(out, "{method} https://{}{path} with {secrets}", self.host);
        }
        match (&self.denied, &self.failed) {
            (Some(why), _) => write!(out, "{}{}, {why}", Connection::DENIED, self.target()),
            (_, Some(why)) => write!(out, "failed {}, {why}", self.target()),
            _ => write!(out, "to {}, {} bytes sent, {} received", self.target(), self.sent_bytes, self.received_bytes),
        }
    }
}

/// Release 0.5.0 sends and expects a request as a connection whose `host` is the detail. No real host has a space.
impl Serialize for Connection {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let host = if self.is_request() { self.to_string() } else { self.host.clone() };
        Connection::serialize(&Connection { host, ..self.clone() }, out)
    }
}

impl<'de> Deserialize<'de> for Connection {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Connection, D::Error> {
        let sent = Connection::deserialize(input)?;
        let is_refusal = sent.denied.is_some() || sent.failed.is_some();
        Ok(if is_refusal { sent } else { Connection::parse_request(&sent.host).unwrap_or(sent) })
    }
}
