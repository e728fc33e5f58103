//! Objects that are damaged in the bucket, or missing from it (I22 and I23).

use std::fs;

use nexus_harness::failure::{Check, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::tool::wait_until;

use super::files::{TestFile, await_freed, find, verify_all, write};
use super::fixture::{Bucket, await_condition, await_health, await_store, flush};
use crate::zones::{Cluster, TIMEOUT, errno};

/// Writes files that share no object, and waits until only the bucket has them.
fn upload(cluster: &Cluster) -> Check<[TestFile; 3]> {
    let writer = cluster.at(0)?;
    let upload = |name| -> Check<TestFile> {
        let file = write(writer, name)?;
        flush(writer)?;
        Ok(file)
    };
    let files = [upload("flipped")?, upload("deleted")?, upload("intact")?];
    writer.ok("gc .")?;
    for node in &cluster.nodes {
        files.iter().try_for_each(|file| await_freed(node, file))?;
        node.ok("evict zone")?;
    }
    Ok(files)
}

fn flip_byte(bucket: &Bucket, file: &TestFile) -> Check {
    for object in find(bucket.server.dir(), &file.sample())? {
        let mut bytes = fs::read(&object)?;
        let offset = memchr::memmem::find(&bytes, &file.sample());
        let Some(byte) = offset.and_then(|offset| bytes.get_mut(offset)) else { fail!("the object has changed") };
        *byte ^= 1;
        fs::write(object, bytes)?;
    }
    Ok(())
}

fn delete_object(bucket: &Bucket, file: &TestFile) -> Check {
    Ok(find(bucket.server.dir(), &file.sample())?.iter().try_for_each(fs::remove_file)?)
}

/// One member finds the damage, and only the other has the content in its cache.
pub fn repaired(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(2, "--keep-backups 0")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let files = upload(&cluster)?;
    let [flipped, deleted, _] = &files;
    bob.ok("warmup zone")?;
    alice.ok("evict zone")?;
    flip_byte(&bucket, flipped)?;
    delete_object(&bucket, deleted)?;
    alice.command("fsck --deep .").run()?;
    for file in &files {
        let what = format!("the bucket has {} again", file.name);
        wait_until(&what, TIMEOUT, || Ok(!find(bucket.server.dir(), &file.sample())?.is_empty()))?;
    }
    verify_all(alice, &files)?;
    await_health(&cluster)?;
    flush(alice)?;
    cluster.finish()?;
    verify_all(&bucket.restore("")?, &files)
}

pub fn reported(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(2, "--keep-backups 0")?;
    let [alice, bob] = cluster.nodes.as_slice() else { fail!("two nodes") };
    let [flipped, deleted, intact] = upload(&cluster)?;
    for (file, command) in [(&flipped, "fsck --deep ."), (&deleted, "fsck .")] {
        alice.ok(command)?;
        if file.name == flipped.name {
            flip_byte(&bucket, file)?;
        } else {
            delete_object(&bucket, file)?;
        }
        let checked = alice.command(command).run()?;
        ensure!(checked.code == 1, "`{command}` overlooks the {} object: {checked:?}", file.name);
        let read = errno(fs::read(bob.path(&file.name)).map(drop));
        ensure!(read == Some(libc::EIO), "reading the {} object gave {read:?}, not EIO", file.name);
        intact.verify(&bob.zone)?;
        for node in &cluster.nodes {
            await_condition(node, "zone_content_lost")?;
            let lost = node.command("zone lost zone").run()?;
            ensure!(lost.code == 1 && lost.out.contains(&file.name) && !lost.out.contains(&intact.name), "{lost:?}");
        }
        file.remove(&bob.zone)?;
        await_health(&cluster)?;
    }
    cluster.finish()
}

/// One object is in a cache, one is put back by hand, and the zone goes on meanwhile.
pub fn returning(lab: &Lab) -> Check {
    let bucket = Bucket::start(lab)?;
    let cluster = bucket.zone(1, "")?;
    let alice = cluster.at(0)?;
    let files = upload(&cluster)?;
    let [cached, deleted, _] = &files;
    alice.ok(&format!("warmup zone/{}", cached.name))?;
    let cached_objects = find(bucket.server.dir(), &cached.sample())?;
    let Some(object) = find(bucket.server.dir(), &deleted.sample())?.pop() else { fail!("there is no object") };
    let original = fs::read(&object)?;
    delete_object(&bucket, cached)?;
    fs::remove_file(&object)?;
    alice.command("fsck .").run()?;
    wait_until("the cached object is back", TIMEOUT, || Ok(cached_objects.iter().all(|path| path.exists())))?;
    await_condition(alice, "zone_content_lost")?;
    alice.ok("gc .")?;
    fs::write(&object, original)?;
    await_health(&cluster)?;

    let claim = bucket.claim()?;
    fs::remove_file(bucket.server.claim("zone"))?;
    write(alice, "later")?;
    wait_until("the claim is back", TIMEOUT, || Ok(bucket.claim().is_ok_and(|now| now == claim)))?;
    await_health(&cluster)?;
    flush(alice)?;
    verify_all(alice, &files)?;
    cluster.finish()
}

/// A move pads what is lost with zeros, so the listing of the new store looks complete.
pub fn after_move(lab: &Lab) -> Check {
    let first = Bucket::start(lab)?;
    let second = Bucket::start(lab)?;
    let cluster = first.zone(1, "")?;
    let alice = cluster.at(0)?;
    let [_, deleted, intact] = upload(&cluster)?;
    delete_object(&first, &deleted)?;
    alice.command(&format!("zone store zone {} --wait", second.location())).run()?;
    await_store(alice, "the move ends", |store| store.moving_from.is_empty())?;
    drop(cluster);

    let restored = second.node("restored")?;
    fs::create_dir(&restored.zone)?;
    restored.refuses(&second.restore_command(""), "zone lost")?;
    ensure!(restored.ok("zone store zone")?.contains("Problem"), "`zone store` hides the loss");
    await_condition(&restored, "zone_content_lost")?;
    intact.verify(&restored.zone)?;
    let advice = restored.ok("zone destroy zone --yes")?;
    ensure!(advice.contains("shows its backups"), "{advice}");
    Ok(())
}
