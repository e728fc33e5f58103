//! Copies the bytes of one connection in both directions, on one thread.

use std::io::{self, ErrorKind};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use socket2::{SockRef, TcpKeepalive};

use crate::error::Refusal;
use crate::events::{SANDBOX_ENDED, Traffic};
use crate::hello::HelloCheck;

const BUFFER_BYTES: usize = 64 * 1024;
/// How long the command's last bytes may take to leave, after the sandbox has ended.
const DRAIN_TIME: Duration = Duration::from_millis(500);
/// Probes after this time of silence free the connection of a peer that is gone.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);

/// Tells every thread that the sandbox has ended.
pub(crate) struct Ending {
    /// Readable from then on.
    pub signal: OwnedFd,
    deadline: OnceLock<Instant>,
}

impl Ending {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { signal: rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?, deadline: OnceLock::new() })
    }

    /// Returns the time by which all connections must be closed.
    pub(crate) fn begin(&self) -> Instant {
        let deadline = *self.deadline.get_or_init(|| Instant::now() + DRAIN_TIME);
        let _ = rustix::io::write(&self.signal, &1_u64.to_ne_bytes());
        deadline
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }
}

/// Waits for an event, a signal or `deadline`.
pub(crate) fn wait(polled: &mut [PollFd], deadline: Option<Instant>) -> io::Result<()> {
    let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    match rustix::event::poll(polled, left.and_then(|left| Timespec::try_from(left).ok()).as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Makes `stream` send at once, and notice a peer that is gone.
pub(crate) fn tune(stream: &TcpStream) {
    // This fails only if the peer is gone already, which the first read reports.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME));
}

/// Makes closing `stream` reset the connection, so that its peer sees an error and not a normal end.
pub(crate) fn reset_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Open,
    /// The end of the data has been passed on, or the receiver has closed its socket.
    Done,
    /// Sending failed, which consumed the error that a read from the receiver would have returned.
    ReceiverFailed(Errno),
    SenderFailed(Errno),
}

/// One direction of a connection.
pub(crate) struct Flow {
    buffer: Vec<u8>,
    written_bytes: usize,
    check: Option<HelloCheck>,
    /// `State::Done` or a failure, once the sender has nothing more.
    end: Option<State>,
    state: State,
}

impl Flow {
    pub(crate) fn new(check: Option<HelloCheck>) -> Self {
        Self { buffer: Vec::new(), written_bytes: 0, check, end: None, state: State::Open }
    }

    /// A direction in which nothing more may pass.
    pub(crate) fn finished() -> Self {
        Self { state: State::Done, ..Self::new(None) }
    }

    /// Reads until the check has passed, the sender has ended or `deadline` has come.
    pub(crate) fn await_check(&mut self, sender: &TcpStream, deadline: Instant) -> Result<(), Refusal> {
        while self.check.is_some() && self.end.is_none() && Instant::now() < deadline {
            wait(&mut [PollFd::new(sender, PollFlags::IN)], Some(deadline))?;
            self.read(sender)?;
        }
        Ok(())
    }

    fn has_data(&self) -> bool {
        self.written_bytes < self.buffer.len()
    }

    fn read(&mut self, sender: &TcpStream) -> Result<(), Refusal> {
        self.buffer.clear();
        self.buffer.reserve(BUFFER_BYTES);
        self.written_bytes = 0;
        match rustix::net::recv(sender, spare_capacity(&mut self.buffer), RecvFlags::DONTWAIT) {
            Ok((0, _)) => self.end = Some(State::Done),
            Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
            Err(errno) => self.end = Some(State::SenderFailed(errno)),
        }
        if let Some(check) = &mut self.check {
            self.buffer = check.feed(&self.buffer)?.unwrap_or_default();
            if self.has_data() {
                self.check = None;
            }
        }
        Ok(())
    }

    /// Reads and writes at most once, without waiting.
    fn step(&mut self, sender: &TcpStream, receiver: &TcpStream, count: &AtomicU64) -> Result<(), Refusal> {
        if self.state != State::Open {
            return Ok(());
        }
        if !self.has_data() && self.end.is_none() {
            self.read(sender)?;
        }
        if self.has_data() {
            let data = self.buffer.get(self.written_bytes..).unwrap_or_default();
            match rustix::net::send(receiver, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Ok(written) => {
                    self.written_bytes += written;
                    count.fetch_add(written as u64, Ordering::Relaxed);
                }
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::PIPE) => self.state = State::Done,
                Err(errno) => self.state = State::ReceiverFailed(errno),
            }
        } else if let Some(end) = self.end {
            self.state = end;
        }
        Ok(())
    }

    /// Passes on the end of the data, or returns the error with which the sender has failed.
    fn pass_end(&self, opposite: &Self, receiver: &TcpStream) -> Option<Errno> {
        match self.state {
            State::SenderFailed(errno) => Some(errno),
            State::Done if self.end.is_some() => {
                if let State::ReceiverFailed(errno) = opposite.state {
                    return Some(errno);
                }
                let _ = receiver.shutdown(Shutdown::Write);
                None
            }
            _ => None,
        }
    }

    /// What to wait for on the socket that this flow reads and `opposite` writes. `None` leaves it out of the poll.
    fn interest(&self, opposite: &Self) -> Option<PollFlags> {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::IN, self.state == State::Open && !self.has_data());
        flags.set(PollFlags::OUT, opposite.state == State::Open && opposite.has_data());
        // After a half-close, an error is the only sign that the peer is gone.
        (!flags.is_empty() || self.state == State::Done).then_some(flags)
    }
}

/// The two sockets of a connection.
pub(crate) struct Pump<'a> {
    pub inside: &'a TcpStream,
    pub outside: &'a TcpStream,
    pub traffic: &'a Traffic,
    pub ending: &'a Ending,
}

impl Pump<'_> {
    /// Copies until both directions have ended. `outbound` may already hold the first bytes from inside.
    pub(crate) fn run(&self, mut outbound: Flow) -> Result<(), Refusal> {
        tune(self.inside);
        tune(self.outside);
        let mut inbound = Flow::new(None);
        loop {
            let deadline = self.ending.deadline();
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                reset_on_close(self.outside);
                return Err(Refusal::Failed(SANDBOX_ENDED.to_owned()));
            }
            if outbound.state == State::Open {
                outbound.step(self.inside, self.outside, &self.traffic.sent_bytes)?;
                if outbound.pass_end(&inbound, self.outside).is_some() {
                    reset_on_close(self.outside);
                    return Ok(());
                }
            }
            if inbound.state == State::Open {
                inbound.step(self.outside, self.inside, &self.traffic.received_bytes)?;
                if let Some(errno) = inbound.pass_end(&outbound, self.inside) {
                    reset_on_close(self.inside);
                    // Many servers answer the client's close with a reset.
                    return if outbound.end.is_some() { Ok(()) } else { Err(io::Error::from(errno).into()) };
                }
            }
            if outbound.state != State::Open && (inbound.state != State::Open || deadline.is_some()) {
                return Ok(());
            }
            match self.wait(&outbound, &inbound, deadline) {
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => return Ok(()),
                result => result?,
            }
        }
    }

    /// Waits until a flow can go on. Returns `ConnectionAborted` if a peer is gone after its half-close.
    fn wait(&self, outbound: &Flow, inbound: &Flow, deadline: Option<Instant>) -> io::Result<()> {
        let mut polled = Vec::with_capacity(3);
        let mut is_watched_only = Vec::with_capacity(2);
        for (stream, flags) in [(self.inside, outbound.interest(inbound)), (self.outside, inbound.interest(outbound))] {
            if let Some(flags) = flags {
                polled.push(PollFd::new(stream, flags));
                is_watched_only.push(flags.is_empty());
            }
        }
        if deadline.is_none() {
            polled.push(PollFd::new(&self.ending.signal, PollFlags::IN));
        }
        wait(&mut polled, deadline)?;
        if polled.iter().zip(is_watched_only).any(|(socket, is_watched)| is_watched && !socket.revents().is_empty()) {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0)
    }

    /// Runs `peers` with the client and the server of a relayed connection.
    fn relay(peers: impl FnOnce(TcpStream, &TcpStream, &Ending)) -> Result<Traffic, Refusal> {
        let (client, inside) = pair();
        let (outside, server) = pair();
        let ending = &Ending::new().unwrap();
        thread::scope(|scope| {
            let pump = scope.spawn(move || {
                let traffic = Traffic::default();
                let flow = Flow::new(Some(HelloCheck::new("a.test", 443)));
                Pump { inside: &inside, outside: &outside, traffic: &traffic, ending }.run(flow).map(|()| traffic)
            });
            peers(client, &server, ending);
            pump.join().unwrap()
        })
    }

    #[test]
    fn the_server_can_speak_first_and_answer_after_a_half_close() {
        let traffic = relay(|mut client, mut server, _| {
            server.write_all(b"hi").unwrap();
            client.read_exact(&mut [0; 2]).unwrap();
            client.write_all(b"question").unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(io::read_to_string(server).unwrap(), "question");
            server.write_all(b"answer").unwrap();
            server.shutdown(Shutdown::Write).unwrap();
            assert_eq!(io::read_to_string(client).unwrap(), "answer");
        });
        assert_eq!(traffic.unwrap().sent_bytes.into_inner(), 8);
    }

    #[test]
    fn a_reset_is_passed_on() {
        let result = relay(|client, server, _| {
            reset_on_close(&client);
            drop(client);
            assert_eq!(io::read_to_string(server).unwrap_err().kind(), ErrorKind::ConnectionReset);
        });
        assert!(result.is_ok());
    }

    #[test]
    fn the_last_bytes_leave_after_the_sandbox_has_ended() {
        let result = relay(|mut client, server, ending| {
            client.write_all(b"last").unwrap();
            drop(client);
            ending.begin();
            assert_eq!(io::read_to_string(server).unwrap(), "last");
        });
        assert!(result.is_ok());
    }
}
