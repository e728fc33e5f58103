//! Tests a connection that silently drops all traffic without being closed.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};

use super::fake::{Fixture, TIMEOUT, append};
use crate::cluster::rpc::{AppendReply, CallError};

/// A TCP proxy that can be switched to discard all traffic.
struct BlackholeProxy {
    address: String,
    cut: Arc<AtomicBool>,
    end: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl BlackholeProxy {
    /// Starts a proxy to `address` for one connection.
    fn to(address: String) -> BlackholeProxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (cut, end) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let here = listener.local_addr().unwrap().to_string();
        let (cut_too, end_too) = (Arc::clone(&cut), Arc::clone(&end));
        let accept = std::thread::spawn(move || {
            let (near, _) = listener.accept().unwrap();
            let far = TcpStream::connect(address).unwrap();
            let back = (far.try_clone().unwrap(), near.try_clone().unwrap());
            let (cut_back, end_back) = (Arc::clone(&cut_too), Arc::clone(&end_too));
            let other = std::thread::spawn(move || forward(back.0, back.1, &cut_back, &end_back));
            forward(near, far, &cut_too, &end_too);
            other.join().unwrap();
        });
        BlackholeProxy { address: here, cut, end, threads: vec![accept] }
    }
}

impl Drop for BlackholeProxy {
    fn drop(&mut self) {
        self.end.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, cut: &AtomicBool, end: &AtomicBool) {
    from.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
    let mut bytes = [0; 4096];
    while !end.load(Ordering::SeqCst) {
        match from.read(&mut bytes) {
            Ok(0) => return,
            Ok(_) if cut.load(Ordering::SeqCst) => {}
            Ok(len) => to.write_all(&bytes[..len]).unwrap(),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => return,
        }
    }
}

#[test]
fn a_waiting_stream_detects_a_silent_connection() {
    let fixture = Fixture::new();
    let proxy = BlackholeProxy::to(fixture.address());
    let client = fixture.client();
    client.set_addresses(vec![proxy.address.clone()]);
    let (took, last) = fixture.runtime.block_on(async {
        let appends = stream::iter([append(0, 10)]).chain(stream::pending());
        let mut replies = client.replicate(appends, TIMEOUT).await.unwrap();
        assert_eq!(replies.next().await, Some(Ok(AppendReply::Success)));
        proxy.cut.store(true, Ordering::SeqCst);
        let start = Instant::now();
        let last = tokio::time::timeout(TIMEOUT, replies.next()).await.unwrap();
        (start.elapsed(), last)
    });
    assert!(matches!(last, Some(Err(CallError::Unreachable(_)))), "{last:?}");
    println!("noticed after {took:?}");
    // The default timing gives 1.75 s; the rest is slack for a busy machine.
    assert!(took < Duration::from_secs(4), "{took:?}");
}
