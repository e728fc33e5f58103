//! Stores on emulators of Google Cloud Storage and Azure, and on MinIO: driver conformance, reading back with an empty
//! cache, adding stores to a mounted volume, and the errors for a wrong bucket or key.

mod attached;
pub mod emulator;
mod object_lock;

use std::fs;
use std::time::Duration;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;

use emulator::{Cloud, Emulator};

/// How long GC may take to remove deleted content from the bucket.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for cloud in [Cloud::Azure, Cloud::Gcs, Cloud::Minio] {
        let name = |what: &str| format!("{}: {what}", cloud.scheme());
        // The long ones repeat on another provider what the suites `store` and `attach` check on S3.
        let all = [
            Case::new(name("the driver passes the conformance suite"), move |lab| conforms(lab, cloud)),
            Case::new(name("a volume is read back from its bucket"), move |lab| read_back(lab, cloud)).long(),
            Case::new(name("a wrong bucket or key is reported"), move |lab| refusals(lab, cloud)),
            Case::new(name("an emptied bucket deletes nothing locally"), move |lab| emptied(lab, cloud))
                .long_if(matches!(cloud, Cloud::Minio)),
            Case::new(name("an attached bucket behaves like a directory"), move |lab| {
                attached::behaves_like_a_directory(lab, cloud)
            })
            .long(),
        ];
        // Azurite is slow, so by default only the case below uses it.
        let all = all.map(|case| if matches!(cloud, Cloud::Azure) { case.long() } else { case });
        cases.extend(all.map(|case| case.requires(move |lab| cloud.needs_server(lab))));
    }
    cases.push(
        Case::new("a mounted volume gains a GCS store and an Azure store", both)
            .requires(|lab| Cloud::Azure.needs_server(lab)),
    );
    cases.push(
        Case::new("s3: a bucket with Object Lock survives ransomware", object_lock::survives_ransomware)
            .requires(|lab| Cloud::Minio.needs_server(lab).and_then(|()| lab.needs_tool(object_lock::RCLONE))),
    );
    cases
}

fn conforms(lab: &Lab, cloud: Cloud) -> Check {
    let scratch = Scratch::new(&lab.scratch, "clouds")?;
    let server = Emulator::start(lab, cloud, &scratch)?;
    let program = lab.binary.with_file_name("examples").join("conform");
    ensure!(program.exists(), "{} is missing: cargo build --workspace --example conform", program.display());
    let output =
        server.tool_with_credentials(Tool::new(program)).args([server.url("suite"), server.endpoint()]).ok()?;
    ensure!(output.trim_end().ends_with("one daemon: passed"), "unexpected output: {output}");
    let left: Vec<_> = server.objects("suite")?.into_iter().map(|(name, _)| name).collect();
    ensure!(left == ["suite/NEXUS"], "left behind: {left:?}");
    // `store test` runs the same checks.
    let test = server.tool_with_credentials(Tool::new(&lab.binary)).args(["store", "test", &server.url("probe")]);
    let output = test.args(["--endpoint", &server.endpoint()]).ok()?;
    ensure!(
        output.contains("store only what is not there") && output.contains("in parts"),
        "store test printed {output}"
    );
    ensure!(server.objects("probe")?.is_empty(), "store test left objects behind");
    Ok(())
}

fn read_back(lab: &Lab, cloud: Cloud) -> Check {
    let scratch = Scratch::new(&lab.scratch, "clouds")?;
    let server = Emulator::start(lab, cloud, &scratch)?;
    let mut mount = server.with_credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?).with_arguments(&[
        "--store",
        &server.url("volume"),
        "--endpoint",
        &server.endpoint(),
    ]);
    mount.start()?;
    let point = mount.point().to_owned();
    Tool::shell(
        "mkdir -p a/b; for i in $(seq 100); do head -c $((i * 97)) /dev/zero | tr '\\0' \"$((i % 10))\" > a/b/$i; \
         done; ln -s b a/l; ln a/b/7 a/hard; truncate -s 5M a/sparse; setfattr -n user.x -v y a/b/1",
    )
    .within(&point)
    .ok()?;
    let large = Random::new(lab.seed).bytes(50 << 20);
    fs::write(point.join("large"), &large)?;
    let before = tree::read(&point)?;
    mount.program().arg("flush").arg(&point).ok()?;
    ensure!(stored(&server, "volume")? > 50 << 20, "it is not in the bucket");

    empty_cache(&mut mount, "cache")?;
    ensure!(fs::read(point.join("large"))? == large, "large has wrong content, with seed {}", lab.seed);
    ensure!(tree::read(&point)? == before, "the tree has changed");
    mount.program().arg("scrub").arg(&point).ok()?;

    fs::remove_file(point.join("large"))?;
    wait_until("the bucket holds little more than the live content", TIMEOUT, || {
        mount.program().arg("gc").arg(&point).ok()?;
        Ok(stored(&server, "volume")? < 8 << 20)
    })?;
    empty_cache(&mut mount, "cache")?;
    for name in ["a/b/100", "a/b/1"] {
        ensure!(!fs::read(point.join(name)).during(name)?.is_empty(), "{name} is empty");
    }
    finish(mount)
}

fn refusals(lab: &Lab, cloud: Cloud) -> Check {
    let scratch = Scratch::new(&lab.scratch, "clouds")?;
    let server = Emulator::start(lab, cloud, &scratch)?;
    let (scheme, url) = (cloud.scheme(), server.url("volume"));
    let refused = |url: &str, variables: &[(&str, String)], says: &str| -> Check {
        let data = scratch.path().join("refused");
        let point = scratch.path().join("point");
        let mount = Tool::new(&lab.binary).arg("mount").arg(&point).arg("--data").arg(&data);
        let test = Tool::new(&lab.binary).args(["store", "test"]);
        for tool in [mount.args(["--store", url]), test.arg(url)] {
            let tool = tool.args(["--endpoint", &server.endpoint()]);
            let ended = variables.iter().fold(tool, |tool, (name, value)| tool.env(name, value)).run()?;
            let output = format!("{}{}", ended.out, ended.err);
            ensure!(ended.code != 0 && output.contains(says), "{url}: {} {output}, not {says:?}", ended.code);
            let secrets = variables.iter().filter(|(name, _)| name.ends_with("KEY"));
            ensure!(secrets.into_iter().all(|(_, value)| !output.contains(value)), "the output leaks a key: {output}");
        }
        ensure!(!data.exists(), "{url}: a data directory was created");
        Ok(())
    };
    let missing = if cloud == Cloud::Azure { "there is no such container" } else { "there is no such bucket" };
    refused(&format!("{scheme}://elsewhere/volume"), &server.credentials(), missing)?;
    let strange = match cloud {
        Cloud::Azure | Cloud::Gcs => "the credentials are refused",
        Cloud::Minio => "the secret key does not match the access key",
    };
    refused(&url, &server.wrong_credentials()?, strange)?;
    match cloud {
        Cloud::Gcs => {
            let nowhere = [("GOOGLE_APPLICATION_CREDENTIALS", "/nowhere".to_owned())];
            refused(&url, &nowhere, "GOOGLE_APPLICATION_CREDENTIALS names an unusable file")?;
        }
        Cloud::Azure => {
            let name = ("AZURE_STORAGE_ACCOUNT_NAME", "devstoreaccount1".to_owned());
            refused(&url, &[], "set AZURE_STORAGE_ACCOUNT_NAME")?;
            let no_key = ("AZURE_STORAGE_ACCOUNT_KEY", "nothing like it".to_owned());
            refused(&url, &[name, no_key], "AZURE_STORAGE_ACCOUNT_KEY is not a valid key")?;
        }
        // The `store` suite covers bad S3 variables.
        Cloud::Minio => {}
    }
    ensure!(server.objects("volume")?.is_empty(), "something was written");
    Ok(())
}

/// If a bucket has lost its claim object, missing objects are not treated as deleted.
fn emptied(lab: &Lab, cloud: Cloud) -> Check {
    let scratch = Scratch::new(&lab.scratch, "clouds")?;
    let server = Emulator::start(lab, cloud, &scratch)?;
    let mut mount = server.with_credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?).with_arguments(&[
        "--store",
        &server.url("volume"),
        "--endpoint",
        &server.endpoint(),
    ]);
    mount.start()?;
    fs::write(mount.point().join("file"), vec![7; 1 << 20])?;
    mount.program().arg("flush").arg(mount.point()).ok()?;
    mount.stop()?;
    mount.start()?;
    mount.stop()?;
    for (name, _) in server.objects("volume")? {
        server.delete(&name)?;
    }
    let output = mount.program().arg("fsck").arg("--deep").arg(mount.data()).run()?;
    ensure!(output.code != 0, "fsck found nothing: {}", output.out);
    match mount.start() {
        Ok(()) => fail!("it was mounted"),
        Err(stop) => ensure!(stop.reason().contains("or it was emptied"), "{stop:?}"),
    }
    Ok(())
}

fn both(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "clouds")?;
    let servers = [Emulator::start(lab, Cloud::Gcs, &scratch)?, Emulator::start(lab, Cloud::Azure, &scratch)?];
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
    mount = servers.iter().fold(mount, |mount, server| server.with_credentials(mount));
    mount.start()?;
    let point = mount.point().to_owned();
    let nexus = |arguments: &[&str]| mount.program().args(arguments).arg("--mount").arg(&point).ok();
    for (server, name) in servers.iter().zip(["google", "azure"]) {
        nexus(&["store", "add", name, &server.url("more"), "--endpoint", &server.endpoint()])?;
        fs::create_dir(point.join(name))?;
        mount.program().arg("place").arg(point.join(name)).arg(name).ok()?;
    }
    let listed = nexus(&["store", "ls"])?;
    ensure!(listed.contains("gs://bucket/more") && listed.contains("az://bucket/more"), "store ls printed {listed}");
    let contents: Vec<Vec<u8>> = (0..3).map(|i| Random::new(lab.seed + i).bytes((9 << 20) + i as usize)).collect();
    let names = ["google/file", "azure/file", "here"];
    for (name, content) in names.iter().zip(&contents) {
        let path = point.join(name);
        fs::write(&path, content)?;
        // fsync waits for the upload.
        fs::File::open(&path)?.sync_all().during(format!("fsync of {name}"))?;
    }
    for server in &servers {
        ensure!(stored(server, "more")? >= 9 << 20, "fsync did not wait for {}", server.url("more"));
    }
    mount.program().arg("place").arg(point.join("google")).arg("azure").ok()?;
    mount.program().arg("migrate").arg(point.join("google")).arg("azure").ok()?;
    mount.program().arg("flush").arg(&point).ok()?;
    wait_until("the migrated content has left its old store", TIMEOUT, || {
        mount.program().arg("gc").arg(&point).ok()?;
        Ok(stored(&servers[0], "more")? == 0)
    })?;
    nexus(&["store", "rm", "google"])?;
    empty_cache(&mut mount, "cache.2")?;
    for (name, content) in names.iter().zip(&contents) {
        ensure!(fs::read(point.join(name))? == *content, "{name} has wrong content, with seed {}", lab.seed);
    }
    finish(mount)
}

/// The total size of the blobs under `prefix`.
fn stored(server: &Emulator, prefix: &str) -> Check<u64> {
    Ok(server.objects(&format!("{prefix}/blobs"))?.iter().map(|(_, len)| len).sum())
}

/// Unmounts, deletes the cache, and mounts again.
fn empty_cache(mount: &mut Mount, cache: &str) -> Check {
    mount.stop()?;
    mount.fsck()?;
    fs::remove_dir_all(mount.data().join(cache)).during("deleting the cache")?;
    mount.start()
}

fn finish(mut mount: Mount) -> Check {
    mount.stop()?;
    mount.check_log()?;
    mount.fsck()
}
