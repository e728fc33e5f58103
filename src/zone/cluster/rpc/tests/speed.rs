//! A benchmark of the append stream over loopback with TLS. Run it with `cargo test --release -p nexus-zone --lib
//! rpc::tests::speed -- --ignored --nocapture`.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};

use super::fake::{Fixture, TIMEOUT, append};

#[test]
#[ignore = "benchmark"]
fn appends_of_200_bytes() {
    let fixture = Fixture::new();
    for window in [1, 64] {
        fixture.fake.appended.lock().clear();
        let (rate, mut times) = fixture.runtime.block_on(run(&fixture, window, Duration::from_secs(3)));
        times.sort_unstable();
        let at = |part: usize| times[(times.len() - 1) * part / 100].as_micros();
        println!("{window} in flight: {rate:.0} appends/s, median {} us, p99 {} us", at(50), at(99));
        // Every counted reply belongs to an append that the peer received, in order.
        let appended = fixture.fake.appended.lock();
        assert!(appended.len() >= times.len() && appended.len() <= times.len() + window, "{}", appended.len());
        assert!(appended.iter().zip(0..).all(|(index, place)| *index == place * 4));
    }
}

/// Returns the appends per second and the latency of each.
async fn run(fixture: &Fixture, window: usize, time: Duration) -> (f64, Vec<Duration>) {
    let (sender, receiver) = tokio::sync::mpsc::channel(window);
    let appends = stream::unfold(receiver, |mut receiver| async move { Some((receiver.recv().await?, receiver)) });
    let mut replies = fixture.client().replicate(appends, TIMEOUT).await.unwrap();
    let (start, mut sent, mut times) = (Instant::now(), std::collections::VecDeque::new(), Vec::new());
    let mut index = 0;
    while start.elapsed() < time {
        while sent.len() < window {
            sent.push_back(Instant::now());
            sender.send(append(index, 200)).await.unwrap();
            index += 4;
        }
        replies.next().await.unwrap().unwrap();
        times.push(sent.pop_front().unwrap().elapsed());
    }
    (times.len() as f64 / start.elapsed().as_secs_f64(), times)
}
