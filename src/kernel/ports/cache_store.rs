//! The [`CacheStore`] pillar: ephemeral key-value pairs with a time to live, and publish-subscribe.
//!
//! The pillar is optional: [`NullCacheStore`] caches nothing, and the system is still correct.

use std::sync::mpsc::Receiver;
use std::time::Duration;

use bytes::Bytes;

use crate::error::Result;

/// A message on a channel.
pub type Message = Bytes;

/// A cache that may be shared with other processes.
///
/// Implementors guarantee:
/// - A value is never returned after its time to live. Any value may be evicted earlier.
/// - A subscriber receives, in order, the messages that one publisher sends after `subscribe` has returned.
/// - A subscriber that falls more than [`SUBSCRIBER_QUEUE`] messages behind loses the newest ones.
/// - While a store's server is unreachable, calls fail with [`Error::Unavailable`](crate::Error::Unavailable) and
///   messages are lost. Subscriptions continue once it is back. A message that is sent as a connection breaks may arrive
///   twice.
pub trait CacheStore: Send + Sync {
    /// Returns the value at `key`, unless it has expired or been evicted.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;
    /// Stores `value` for at most `ttl`.
    fn set(&self, key: &[u8], value: Bytes, ttl: Duration) -> Result<()>;
    /// Removes `key`.
    fn delete(&self, key: &[u8]) -> Result<()>;
    /// Sends a message to all subscribers of `channel`. Returns how many accepted it. A server also counts those that
    /// are too far behind to keep it.
    fn publish(&self, channel: &str, message: Message) -> Result<usize>;
    /// Subscribes to messages published on `channel` from now on, until the receiver is dropped.
    fn subscribe(&self, channel: &str) -> Result<Receiver<Message>>;
}

/// The maximum number of messages queued for one subscriber.
pub const SUBSCRIBER_QUEUE: usize = 1024;

/// A cache that stores nothing: every `get` misses and every message is discarded.
#[derive(Debug, Default, Clone, Copy)]
pub struct NullCacheStore;

impl CacheStore for NullCacheStore {
    fn get(&self, _key: &[u8]) -> Result<Option<Bytes>> {
        Ok(None)
    }

    fn set(&self, _key: &[u8], _value: Bytes, _ttl: Duration) -> Result<()> {
        Ok(())
    }

    fn delete(&self, _key: &[u8]) -> Result<()> {
        Ok(())
    }

    fn publish(&self, _channel: &str, _message: Message) -> Result<usize> {
        Ok(0)
    }

    fn subscribe(&self, _channel: &str) -> Result<Receiver<Message>> {
        let (_sender, receiver) = std::sync::mpsc::sync_channel(1);
        Ok(receiver)
    }
}
