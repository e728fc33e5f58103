//! Tests a connection that silently drops all traffic without being closed.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use nexus_harness::proxy::{Link, Proxy};

use super::fake::{Fixture, TIMEOUT, append};
use crate::cluster::rpc::{AppendReply, CallError};

#[test]
fn a_waiting_stream_detects_a_silent_connection() {
    let fixture = Fixture::new();
    let proxy = Proxy::start(&fixture.address()).unwrap();
    let client = fixture.client();
    client.set_addresses(vec![proxy.address().to_owned()]);
    let (took, last) = fixture.runtime.block_on(async {
        let appends = stream::iter([append(0, 10)]).chain(stream::pending());
        let mut replies = client.replicate(appends, TIMEOUT).await.unwrap();
        assert_eq!(replies.next().await, Some(Ok(AppendReply::Success)));
        proxy.set(Link::Stalled);
        let start = Instant::now();
        let last = tokio::time::timeout(TIMEOUT, replies.next()).await.unwrap();
        (start.elapsed(), last)
    });
    assert!(matches!(last, Some(Err(CallError::Unreachable(_)))), "{last:?}");
    println!("noticed after {took:?}");
    // The default timing gives 1.75 s; the rest is slack for a busy machine.
    assert!(took < Duration::from_secs(4), "{took:?}");
}
