//! [`Pool`]: a bounded set of connections to one server, with a circuit breaker.
//!
//! Connections are made on demand. Once the server has failed to respond, calls fail at once for as long as that attempt
//! took. One call then tries the server again, while the others keep failing.

use std::time::{Duration, Instant};

use nexus_kernel::error::{Error, Result};
use parking_lot::{Condvar, Mutex};

/// A connection that was idle for longer is not reused, since a firewall may have dropped it silently.
const MAX_IDLE: Duration = Duration::from_secs(30);
/// The shortest time between two attempts to reach a server that is unavailable.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a request failed.
pub(crate) enum Failure {
    /// The request was rejected, and the connection is still usable.
    Rejected(Error),
    /// The connection broke, for this reason.
    Disconnected(String),
    /// The server did not respond in time.
    TimedOut,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Rejected(error)
    }
}

/// The result of a request on one connection.
pub(crate) type Attempt<T> = std::result::Result<T, Failure>;

/// Connections of type `C` to one server.
pub(crate) struct Pool<C> {
    /// The server, as errors call it.
    name: String,
    capacity: usize,
    /// How long a call waits for a connection that others are using.
    timeout: Duration,
    state: Mutex<State<C>>,
    changed: Condvar,
}

struct State<C> {
    /// Each with the time of its last use, the most recent last.
    idle: Vec<(C, Instant)>,
    leased: usize,
    outage: Option<Outage>,
}

struct Outage {
    error: Error,
    retry_at: Instant,
}

/// The use of one connection, which returns to the pool on drop unless it has broken.
pub(crate) struct Lease<'a, C> {
    pool: &'a Pool<C>,
    connection: Option<C>,
}

impl<C> Pool<C> {
    /// Creates a pool of at most `capacity` connections.
    pub(crate) fn new(name: String, capacity: usize, timeout: Duration) -> Pool<C> {
        let state = Mutex::new(State { idle: Vec::new(), leased: 0, outage: None });
        Pool { name, capacity, timeout, state, changed: Condvar::new() }
    }

    /// Leases a connection and sends a first request on it. If an idle connection turns out to be broken, the request is
    /// repeated on a new one, so it must be safe to repeat.
    pub(crate) fn lease<T>(
        &self,
        connect: impl FnOnce() -> Attempt<C>,
        request: impl Fn(&mut C) -> Attempt<T>,
    ) -> Result<(Lease<'_, C>, T)> {
        let mut lease = self.reserve()?;
        let start = Instant::now();
        let result = match lease.connection.as_mut().map(&request) {
            None | Some(Err(Failure::Disconnected(_))) => {
                lease.connection = None;
                connect().and_then(|connection| request(lease.connection.insert(connection)))
            }
            Some(result) => result,
        };
        if matches!(result, Ok(_) | Err(Failure::Rejected(_))) && self.state.lock().outage.take().is_some() {
            tracing::info!("{} is available again", self.name);
        }
        let value = lease.settle(result, start)?;
        Ok((lease, value))
    }

    /// Takes one of the pool's slots, with an idle connection if there is one.
    fn reserve(&self) -> Result<Lease<'_, C>> {
        let deadline = Instant::now() + self.timeout;
        let mut state = self.state.lock();
        loop {
            if let Some(outage) = state.outage.as_ref().filter(|outage| Instant::now() < outage.retry_at) {
                return Err(outage.error.clone());
            }
            if state.leased < self.capacity {
                break;
            }
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                return Err(self.unavailable(&format!("all {} connections are busy", self.capacity)));
            }
        }
        if let Some(outage) = &mut state.outage {
            // This call tries the server on behalf of all.
            outage.retry_at = Instant::now() + self.timeout;
        }
        state.leased += 1;
        state.idle.retain(|(_, used)| used.elapsed() < MAX_IDLE);
        Ok(Lease { pool: self, connection: state.idle.pop().map(|(connection, _)| connection) })
    }

    fn begin_outage(&self, reason: &str, start: Instant) -> Error {
        let error = self.unavailable(reason);
        let retry_at = Instant::now() + start.elapsed().max(MIN_RETRY_DELAY);
        let mut state = self.state.lock();
        state.idle.clear();
        if state.outage.replace(Outage { error: error.clone(), retry_at }).is_none() {
            tracing::warn!("{error}");
        }
        self.changed.notify_all();
        error
    }

    fn unavailable(&self, reason: &str) -> Error {
        Error::Unavailable(format!("{} is unavailable: {reason}", self.name))
    }
}

impl<C> Lease<'_, C> {
    /// Sends a further request on the same connection.
    #[cfg(feature = "postgres")]
    pub(crate) fn request<T>(&mut self, request: impl FnOnce(&mut C) -> Attempt<T>) -> Result<T> {
        let start = Instant::now();
        let connection = self.connection.as_mut().ok_or_else(|| self.pool.unavailable("the connection was lost"))?;
        let result = request(connection);
        self.settle(result, start)
    }

    fn settle<T>(&mut self, result: Attempt<T>, start: Instant) -> Result<T> {
        let reason = match result {
            Ok(value) => return Ok(value),
            Err(Failure::Rejected(error)) => return Err(error),
            Err(Failure::Disconnected(reason)) => reason,
            Err(Failure::TimedOut) => "the server did not respond in time".to_owned(),
        };
        self.connection = None;
        Err(self.pool.begin_outage(&reason, start))
    }
}

impl<C> Drop for Lease<'_, C> {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.leased -= 1;
        state.idle.extend(self.connection.take().map(|connection| (connection, Instant::now())));
        self.pool.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool() -> Pool<u32> {
        Pool::new("the server".to_owned(), 2, Duration::from_millis(10))
    }

    fn number(connection: &mut u32) -> Attempt<u32> {
        Ok(*connection)
    }

    #[test]
    fn connections_are_bounded_and_reused() {
        let pool = pool();
        let (first, _second) = (pool.lease(|| Ok(1), number).unwrap(), pool.lease(|| Ok(2), number).unwrap());
        let busy = pool.lease(|| Ok(3), number).err().unwrap();
        assert_eq!(busy.to_string(), "the server is unavailable: all 2 connections are busy");
        drop(first);
        assert_eq!(pool.lease(|| Ok(3), number).unwrap().1, 1);
    }

    #[test]
    fn only_a_broken_connection_is_replaced() {
        let pool = pool();
        assert_eq!(pool.lease(|| Ok(1), |_| Attempt::<()>::Err(Error::Exists.into())).err(), Some(Error::Exists));
        assert_eq!(pool.lease(|| Ok(2), number).unwrap().1, 1);
        let first_is_broken = |n: &mut u32| if *n == 1 { Err(Failure::Disconnected(String::new())) } else { Ok(*n) };
        assert_eq!(pool.lease(|| Ok(2), first_is_broken).unwrap().1, 2);
    }

    #[test]
    fn during_an_outage_one_call_at_a_time_tries_the_server() {
        let pool = Pool::new("the server".to_owned(), 2, Duration::from_secs(3600));
        let error = pool.lease(|| Err(Failure::TimedOut), number).err().unwrap();
        pool.state.lock().outage.as_mut().unwrap().retry_at = Instant::now();
        let connect = || {
            assert_eq!(pool.lease(|| Ok(1), number).err(), Some(error));
            Ok(2)
        };
        assert_eq!(pool.lease(connect, number).unwrap().1, 2);
        assert_eq!(pool.lease(|| Ok(3), number).unwrap().1, 2);
    }
}
