//! [`Disturber`]: recalls a branch's delegation and cuts its client's connection at random, while a test works in it.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::failure::{Check, During, Stop};
use crate::proxy::Proxy;
use crate::random::Random;
use crate::tool::Tool;

/// The longest pause between two faults, in milliseconds. A client asks for its delegation again after a second.
const MAX_PAUSE_MS: u64 = 2500;

/// A thread that causes the faults. It ends soon after this is dropped.
pub(crate) struct Disturber {
    stop: Sender<()>,
    thread: JoinHandle<Check>,
}

impl Disturber {
    /// `open` returns a command that opens the branch.
    pub(crate) fn start(proxy: Arc<Proxy>, seed: u64, open: impl Fn() -> Tool + Send + 'static) -> Disturber {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut random = Random::new(seed);
            while stopped.recv_timeout(Duration::from_millis(random.below(MAX_PAUSE_MS)))
                == Err(RecvTimeoutError::Timeout)
            {
                if random.one_in(2) {
                    open().ok()?;
                } else {
                    proxy.cut();
                }
            }
            Ok(())
        });
        Disturber { stop, thread }
    }

    /// Fails if a command has failed.
    pub(crate) fn stop(self) -> Check {
        drop(self.stop);
        let ended = self.thread.join().map_err(|_| Stop::Failed("the disturbing thread panicked".to_owned()))?;
        ended.during("recalling the delegation")
    }
}
