//! Which members use the store themselves, and when a store is refused.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::proxy::Proxy;
use nexus_harness::tool::wait_until;

use super::files::{FILE_BYTES, await_freed, verify_all, write};
use super::fixture::{Bucket, await_condition, await_health, await_store, flush, join, store_status, tiny};
use crate::zones::{Cluster, Node, TIMEOUT};

/// A session token, which the server ignores. It tells one member's requests from the others'.
const TOKEN: &str = "the-token-of-bob";

pub fn without_credentials(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let mut cluster = bucket.zone(1, "--keep-backups 0")?;
    cluster.nodes.push(Node::customised(lab, "bob", tiny)?);
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let old = write(alice, "old")?;
    flush(alice)?;
    alice.ok("evict zone")?;
    let output = join(alice, bob, "")?;
    ensure!(output.contains("--approve"), "join does not say how to get access: {output}");
    let store = store_status(bob)?;
    ensure!(!store.direct && store.url == bucket.url() && store.members_with_access.len() == 1, "{store:?}");
    old.verify(&bob.zone)?;
    let mut files = vec![write(bob, "as-follower")?];

    if !bob.leads()? {
        alice.ok(&format!("zone transfer-leader zone {}", bob.member()?))?;
    }
    wait_until("the member without credentials leads", TIMEOUT, || bob.leads())?;
    files.push(write(bob, "as-leader")?);
    old.remove(&bob.zone)?;
    flush(bob)?;
    files.iter().try_for_each(|file| await_freed(bob, file))?;
    verify_all(bob, &files)?;
    wait_until("the deleted file's objects are gone", TIMEOUT, || Ok(bucket.content_bytes()? < 3 * FILE_BYTES as u64))?;
    await_health(&cluster)?;
    drop(cluster);
    verify_all(&bucket.restore("")?, &files)
}

/// A proxy for a bucket, which notices requests that carry [`TOKEN`].
struct WatchedEndpoint {
    proxy: Proxy,
    has_seen_token: Arc<AtomicBool>,
}

impl WatchedEndpoint {
    fn start(bucket: &Bucket) -> Check<WatchedEndpoint> {
        let proxy = Proxy::start(bucket.server.endpoint().trim_start_matches("http://"))?;
        let has_seen_token = Arc::new(AtomicBool::new(false));
        let seen = has_seen_token.clone();
        proxy.observe(move || {
            let seen = seen.clone();
            Box::new(move |bytes: &[u8]| {
                if memchr::memmem::find(bytes, TOKEN.as_bytes()).is_some() {
                    seen.store(true, Ordering::Relaxed);
                }
            })
        });
        Ok(WatchedEndpoint { proxy, has_seen_token })
    }

    fn flag(&self) -> String {
        format!("--endpoint http://{}", self.proxy.address())
    }

    fn has_seen_token(&self) -> bool {
        self.has_seen_token.load(Ordering::Relaxed)
    }
}

/// Does all that would make a member with access send requests.
fn use_store(node: &Node, name: &str) -> Check {
    let file = write(node, name)?;
    flush(node)?;
    for command in ["evict zone", "warmup zone", "gc .", "fsck --deep ."] {
        node.ok(command)?;
    }
    file.verify(&node.zone)
}

/// Bob has credentials, and Alice chooses the endpoints: at first, and again after Bob has approved the first.
pub fn unapproved_endpoint(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let other_bucket = Bucket::start(lab)?;
    let first = WatchedEndpoint::start(&bucket)?;
    let second = WatchedEndpoint::start(&other_bucket)?;
    let alice = bucket.node("alice")?;
    let mut bob = bucket.customised_node("bob", |mount| mount.with_variable("AWS_SESSION_TOKEN", TOKEN))?;
    fs::create_dir(&alice.zone)?;
    alice.ok(&format!("share zone --store {} {}", bucket.url(), first.flag()))?;
    let output = join(&alice, &bob, "")?;
    ensure!(output.contains(first.proxy.address()), "join does not name the endpoint to approve: {output}");
    use_store(&bob, "unapproved")?;
    ensure!(!first.has_seen_token(), "an endpoint that was never approved got a request");
    bob.ok(&format!("zone store zone --approve {}", first.flag()))?;
    ensure!(first.has_seen_token() && store_status(&bob)?.direct, "the approved endpoint is not used");

    alice.ok(&format!("zone store zone {} {} --wait", other_bucket.url(), second.flag()))?;
    await_store(&bob, "the approval has ended with the move", |store| !store.direct)?;
    bob.stop()?;
    bob.start_again()?;
    use_store(&bob, "moved")?;

    // Not even a zone in which nobody has access makes a member use its credentials.
    alice.ok("zone store zone --revoke")?;
    write(&bob, "revoked")?;
    await_condition(&bob, "store_unreachable")?;
    ensure!(!second.has_seen_token(), "the endpoint of another member's move got a request");
    bob.ok(&format!("zone store zone --approve {}", second.flag()))?;
    flush(&alice)?;
    Cluster::from(vec![alice, bob]).finish()
}

/// The approved endpoint redirects every request to another.
pub fn redirect(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let target = WatchedEndpoint::start(&bucket)?;
    let bob = bucket.customised_node("bob", |mount| mount.with_variable("AWS_SESSION_TOKEN", TOKEN))?;
    fs::create_dir(&bob.zone)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let share =
        bob.command(&format!("share zone --store {} --endpoint http://{}", bucket.url(), listener.local_addr()?));
    let headers = format!("location: http://{}/\r\ncontent-length: 0\r\nconnection: close", target.proxy.address());
    listener.set_nonblocking(true)?;
    let sharing = std::thread::spawn(move || share.run());
    wait_until("the command ends", TIMEOUT, || {
        if let Ok((mut stream, _)) = listener.accept() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(stream, "HTTP/1.1 308 Permanent Redirect\r\n{headers}\r\n\r\n")?;
        }
        Ok(sharing.is_finished())
    })?;
    let Ok(Ok(ended)) = sharing.join() else { fail!("the command has not run") };
    ensure!(!target.has_seen_token(), "the target of a redirect got the session token");
    ensure!(ended.code == 1 && ended.err.contains("308"), "{ended:?}");
    Ok(())
}

pub fn last_member_with_access(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(1, "")?;
    let bob = bucket.node("bob")?;
    join(cluster.at(0)?, &bob, &bucket.endpoint_flag())?;
    cluster.at(0)?.ok("zone store zone --revoke")?;
    let ended = cluster.at(0)?.command(&format!("zone remove-member zone {}", bob.member()?)).run()?;
    ensure!(ended.err.contains("no member has access"), "{ended:?}");
    Ok(())
}

pub fn refusals(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = Cluster::of(vec![bucket.node("alice")?, bucket.node("bob")?], &[])?;
    let file = write(cluster.at(1)?, "file")?;
    let alice = cluster.at(0)?;
    alice.ok(&format!("zone store zone {} --wait", bucket.location()))?;
    ensure!(alice.status()?.store.is_some_and(|store| store.objects > 0), "zone status lacks the store");

    fs::create_dir(alice.mount.point().join("other"))?;
    for url in [bucket.url().as_str(), "s3://no-such-bucket/zone"] {
        alice.refuses(&format!("share other --store {url} {}", bucket.endpoint_flag()), url)?;
        ensure!(alice.zones()?.zones.len() == 1, "a share with the store {url} has left a zone");
    }
    file.verify(&alice.zone)?;
    await_health(&cluster)?;
    cluster.finish()
}
