//! A subscription: a thread with its own connection, which it replaces whenever it breaks.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::cache_store::{Message, SUBSCRIBER_QUEUE};
use redis::{Connection, cmd};

use super::server::Server;
use crate::server::pool::{Attempt, Failure};

/// The time between two attempts to subscribe again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Subscribes to `channel`. The thread ends with the store, or at the first message after the receiver was dropped.
pub(super) fn start(server: &Arc<Server>, channel: &str) -> Result<Receiver<Message>> {
    let first = match subscribe(server, channel) {
        Err(Failure::Rejected(error)) => return Err(error),
        attempt => attempt.ok(),
    };
    let (sender, receiver) = sync_channel(SUBSCRIBER_QUEUE);
    let subscription = Subscription { server: Arc::downgrade(server), channel: channel.to_owned(), sender };
    let spawned = std::thread::Builder::new().name("nexus-subscribe".to_owned()).spawn(move || subscription.run(first));
    spawned.map_err(|error| Error::from_io("start a thread", &error))?;
    Ok(receiver)
}

fn subscribe(server: &Server, channel: &str) -> Attempt<Connection> {
    let mut connection = server.connect()?;
    server.run::<()>(&mut connection, cmd("SUBSCRIBE").arg(channel))?;
    Ok(connection)
}

struct Subscription {
    server: Weak<Server>,
    channel: String,
    sender: SyncSender<Message>,
}

impl Subscription {
    fn run(self, mut connection: Option<Connection>) {
        loop {
            if connection.is_some_and(|connection| self.forward(connection).is_ok()) {
                return;
            }
            std::thread::sleep(RETRY_DELAY);
            let Some(server) = self.server.upgrade() else { return };
            connection = subscribe(&server, &self.channel).ok();
        }
    }

    /// Forwards messages until the receiver or the store is gone. Fails if the connection breaks first.
    fn forward(&self, mut connection: Connection) -> redis::RedisResult<()> {
        let mut messages = connection.as_pubsub();
        while self.server.strong_count() > 0 {
            match messages.get_message() {
                Ok(message) => {
                    let sent = self.sender.try_send(Bytes::copy_from_slice(message.get_payload_bytes()));
                    if let Err(TrySendError::Disconnected(_)) = sent {
                        break;
                    }
                }
                // Silence is normal, but it is also all that a lost server produces.
                Err(error) if error.is_timeout() => messages.ping::<()>()?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
