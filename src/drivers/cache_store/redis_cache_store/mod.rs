//! A cache on a server that speaks the Redis protocol: Valkey, Redis or Dragonfly.

mod server;
mod subscription;

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::cache_store::{CacheStore, Message};
use redis::{Cmd, Connection, FromRedisValue, cmd};

use self::server::{Server, TIMEOUT};
use crate::server::ServerUrl;
use crate::server::pool::Pool;

/// The most connections that one store opens for commands. Each subscription has one more.
const MAX_CONNECTIONS: usize = 8;
/// Longer times to live are shortened to this, since the server rejects those that overflow its clock.
const MAX_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A cache that several nodes can share.
///
/// It connects on demand, and again after a failure. While the server is unreachable, calls fail with
/// [`Error::Unavailable`], most of them at once. Subscribing succeeds even then: a subscription renews itself whenever
/// the server returns, and misses the messages in between.
pub struct RedisCacheStore {
    pool: Pool<Connection>,
    /// Subscriptions hold weak references, and end when this is dropped.
    server: Arc<Server>,
}

impl RedisCacheStore {
    /// Creates a store for the server at `url`, without connecting to it.
    ///
    /// The schemes are `redis` and `valkey`, `rediss` and `valkeys` for TLS, and `unix` for a socket. With TLS, the
    /// parameter `sslrootcert` names a PEM file that replaces the system's certificate authorities.
    pub fn new(url: &ServerUrl) -> Result<RedisCacheStore> {
        let name = format!("cache store {url}");
        let server = Server::new(name.clone(), url).map_err(|problem| Error::Io(format!("{name}: {problem}")))?;
        Ok(RedisCacheStore { pool: Pool::new(name, MAX_CONNECTIONS, TIMEOUT), server: Arc::new(server) })
    }

    /// Checks the syntax of a URL, and describes what is wrong with it.
    pub fn check_url(url: &ServerUrl) -> std::result::Result<(), String> {
        server::parse(url).map(drop).map_err(|error| error.to_string())
    }

    fn run<T: FromRedisValue>(&self, command: &Cmd) -> Result<T> {
        Ok(self.pool.lease(|| self.server.connect(), |connection| self.server.run(connection, command))?.1)
    }
}

impl CacheStore for RedisCacheStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.run::<Option<Vec<u8>>>(cmd("GET").arg(key))?.map(Bytes::from))
    }

    fn set(&self, key: &[u8], value: Bytes, ttl: Duration) -> Result<()> {
        match ttl.min(MAX_TTL).as_millis() as u64 {
            0 => self.delete(key),
            ttl_ms => self.run(cmd("SET").arg(key).arg(&*value).arg("PX").arg(ttl_ms)),
        }
    }

    fn delete(&self, key: &[u8]) -> Result<()> {
        self.run(cmd("DEL").arg(key))
    }

    fn publish(&self, channel: &str, message: Message) -> Result<usize> {
        self.run(cmd("PUBLISH").arg(channel).arg(&*message))
    }

    fn subscribe(&self, channel: &str) -> Result<Receiver<Message>> {
        subscription::start(&self.server, channel)
    }
}

#[cfg(test)]
mod tests;
