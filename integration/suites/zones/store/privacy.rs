//! What the bucket and the other members must not learn.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;

use super::files::{FILE_BYTES, TestFile, find, verify_all, write};
use super::fixture::{Bucket, await_condition, await_health, flush, join, store_status};
use crate::zones::{Cluster, expect};

/// Private and shared files alternate in the same blobs (I6).
pub fn from_before_share(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let alice = bucket.node("alice")?;
    fs::create_dir(&alice.zone)?;
    let series = |name| (0..30).map(|number| TestFile::sized(&format!("{name}-{number}"), 7001)).collect::<Vec<_>>();
    let private = series("private");
    let shared = series("shared");
    for (private, shared) in private.iter().zip(&shared) {
        private.write(alice.mount.point())?;
        shared.write(&alice.zone)?;
    }
    let cluster = bucket.share(vec![alice], "")?;
    let alice = cluster.at(0)?;
    flush(alice)?;
    alice.ok("gc .")?;
    for file in &private {
        let bytes = file.bytes();
        // A range that is rounded outwards would include the ends of its neighbours.
        for sample in bytes.chunks(8).take(1).chain(bytes.rchunks(8).take(1)).chain([file.name.as_bytes()]) {
            let found = find(bucket.server.dir(), sample)?;
            ensure!(found.is_empty(), "bytes of {} are in {found:?}", file.name);
        }
        file.verify(alice.mount.point())?;
    }
    for file in &shared {
        ensure!(!find(bucket.server.dir(), &file.sample())?.is_empty(), "the search does not find {}", file.name);
    }
    cluster.finish()?;
    verify_all(&bucket.restore("")?, &shared)
}

/// Writes a key file, and returns the flag that names it.
fn key_flag(bucket: &Bucket, name: &str, hex: &str) -> Check<String> {
    let path = bucket.scratch.path().join(name);
    writeln!(File::options().write(true).create_new(true).mode(0o600).open(&path)?, "k:{hex}")?;
    Ok(format!("--store-key file:{}", path.display()))
}

pub fn encrypted(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let secret = TestFile::sized("key", 32).bytes();
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let key = key_flag(&bucket, "right.key", &hex)?;
    let wrong_key = key_flag(&bucket, "wrong.key", &"0f".repeat(32))?;
    let mut cluster = bucket.zone(1, &format!("--store-compression lz4 {key}"))?;
    let text = "a line that compresses well\n".repeat(70_000);
    fs::write(cluster.at(0)?.path("text"), &text)?;
    let mut files = vec![write(cluster.at(0)?, "a-confidential-name")?];
    flush(cluster.at(0)?)?;

    cluster.nodes.push(bucket.node("bob")?);
    let bob = cluster.at(1)?;
    join(cluster.at(0)?, bob, "--no-store")?;
    let approve = format!("zone store zone --approve {}", bucket.endpoint_flag());
    for flag in ["", &wrong_key] {
        bob.refuses(&format!("{approve} {flag}"), "key")?;
    }
    verify_all(bob, &files)?;
    for sample in [&secret[..], hex.as_bytes(), b"right.key"] {
        let found = find(bob.mount.data(), sample)?;
        ensure!(found.is_empty(), "a member without the key has it, or its source, in {found:?}");
    }
    bob.ok(&format!("{approve} {key}"))?;
    files.push(write(bob, "of-bob")?);
    flush(bob)?;
    let store = store_status(bob)?;
    ensure!(store.direct && store.encrypted && store.compression == "lz4", "{store:?}");

    bob.refuses(&format!("zone store zone {}-plain {}", bucket.url(), bucket.endpoint_flag()), "--no-encryption")?;

    let stored = bucket.content_bytes()?;
    ensure!(stored < (2 * FILE_BYTES + text.len() / 2) as u64, "the bucket has {stored} bytes");
    for sample in files.iter().map(TestFile::sample).chain([b"confidential".to_vec(), secret, hex.into_bytes()]) {
        let found = find(bucket.server.dir(), &sample)?;
        ensure!(found.is_empty(), "{} is readable in {found:?}", sample.escape_ascii());
    }
    cluster.finish()?;

    let restored = bucket.node("restored")?;
    fs::create_dir(&restored.zone)?;
    for flag in ["", &wrong_key] {
        restored.refuses(&bucket.restore_command(flag), "key")?;
    }
    restored.ok(&bucket.restore_command(&key))?;
    expect(&restored.path("text"), text.as_bytes())?;
    verify_all(&restored, &files)
}

pub fn rotated_key(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let ring = |name: &str, keys: &str| -> Check<String> {
        let flag = key_flag(&bucket, name, "")?;
        fs::write(flag.trim_start_matches("--store-key file:"), keys)?;
        Ok(flag)
    };
    let old_key = format!("old:{}\n", "0a".repeat(32));
    let old = ring("old.key", &old_key)?;
    let new_key = format!("new:{}\n", "0b".repeat(32));
    let both = ring("both.key", &format!("{new_key}{old_key}"))?;
    let mut cluster = bucket.zone(1, &old)?;
    cluster.nodes.push(bucket.node("bob")?);
    let alice = cluster.at(0)?;
    let bob = cluster.at(1)?;
    join(alice, bob, &format!("{} {old}", bucket.endpoint_flag()))?;
    let rotate = format!("zone store zone --approve {} {both}", bucket.endpoint_flag());
    alice.ok(&rotate)?;
    let file = write(alice, "new")?;
    flush(alice)?;
    bob.ok("evict zone")?;
    file.verify(&bob.zone)?;
    await_condition(bob, "store_unreachable")?;
    // Bob's first backup is a full one, and needs only the old key.
    alice.ok("zone store zone --revoke")?;
    write(bob, "newest")?;
    // No member that uses the store can read Alice's file any more.
    bob.refuses("flush --mount .", "needs a key that the key source lacks")?;
    drop(cluster);

    let cluster = Cluster::from(vec![bucket.node("restored")?]);
    let restored = cluster.at(0)?;
    fs::create_dir(&restored.zone)?;
    restored.refuses(&bucket.restore_command(&old), "cannot decrypt")?;
    restored.ok(&rotate)?;
    file.verify(&restored.zone)?;
    await_health(&cluster)?;
    cluster.finish()
}
