//! Volumes and attached buckets on services that deviate from Amazon S3, or follow it more strictly than most.

use std::cell::RefCell;
use std::fs;
use std::time::{Duration, Instant};

use super::fixture::{expect, write};
use super::quirky::{Quirk, Quirky};
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::s3::NO_CERTIFICATES;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const STORE: &str = "s3://b/volume";
const VARIABLES: [(&str, &str); 6] = [
    NO_CERTIFICATES[0],
    NO_CERTIFICATES[1],
    ("AWS_ACCESS_KEY_ID", "nexus-test"),
    ("AWS_SECRET_ACCESS_KEY", "nexus-test"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
];

struct Provider<'a> {
    lab: &'a Lab,
    server: Quirky,
    scratch: Scratch,
    /// A directory for each mount, with its mount point and its log.
    mounts: RefCell<Vec<Scratch>>,
}

impl Provider<'_> {
    fn new(lab: &Lab, quirk: Quirk) -> Check<Provider<'_>> {
        let scratch = Scratch::new(&lab.scratch, "providers")?;
        Ok(Provider { lab, server: Quirky::start(quirk)?, scratch, mounts: RefCell::default() })
    }

    fn mount(&self, data: &str, arguments: &[&str]) -> Check<Mount> {
        let own = Scratch::new(&self.lab.scratch, "providers")?;
        let mount = self.lab.mount_on(&self.scratch.path().join(data), &own)?;
        self.mounts.borrow_mut().push(own);
        let mount = mount.with_arguments(&["--endpoint", &self.server.endpoint]).with_arguments(arguments);
        let mut mount = VARIABLES.iter().fold(mount, |mount, (name, value)| mount.with_variable(name, value));
        mount.start()?;
        Ok(mount)
    }

    fn command(&self, arguments: &[&str]) -> Tool {
        let tool = Tool::new(&self.lab.binary).args(arguments).args(["--endpoint", &self.server.endpoint]);
        VARIABLES.iter().fold(tool, |tool, (name, value)| tool.env(name, value))
    }

    /// The error of a mount that must be refused.
    fn refusal(&self) -> Check<String> {
        let refusal = self.mount("refused", &["--store", STORE]).err();
        Ok(refusal.map(|stop| stop.reason().to_owned()).unwrap_or_default())
    }

    /// Creates a volume with these flags. Later mounts and a restore must work without them.
    fn survives_remount_and_restore(&self, flags: &[&str]) -> Check {
        self.command(&["store", "test", STORE]).args(flags).ok()?;
        let mut mount = self.mount("data", &[&["--store", STORE], flags].concat())?;
        let first = write(&mount.point().join("first"), 1, 5000)?;
        mount.stop()?;
        let mut mount = self.mount("data", &[])?;
        let second = write(&mount.point().join("second"), 2, 5000)?;
        mount.stop()?;
        let refusal = self.refusal()?;
        ensure!(refusal.contains("nexus-fuse restore s3://b/volume"), "without its data directory: {refusal:?}");
        self.command(&["restore", STORE]).arg("--data").arg(self.scratch.path().join("restored")).ok()?;
        let mut mount = self.mount("restored", &[])?;
        expect(&mount.point().join("first"), &first)?;
        expect(&mount.point().join("second"), &second)?;
        write(&mount.point().join("third"), 3, 5000)?;
        mount.stop()
    }
}

/// A volume works where `If-Match` matches only without quotes.
pub fn unquoted_etags(lab: &Lab) -> Check {
    Provider::new(lab, Quirk::UnquotedEtags)?.survives_remount_and_restore(&[])
}

/// A service that refuses or ignores conditional writes is refused, and works with the option that the refusal names.
pub fn no_conditional_writes(lab: &Lab) -> Check {
    let provider = Provider::new(lab, Quirk::Plain)?;
    for quirk in [Quirk::IgnoresIfMatch, Quirk::NoConditions] {
        provider.server.set(quirk);
        let test = provider.command(&["store", "test", STORE]).run()?;
        ensure!(test.code != 0, "store test passed: {}", test.out);
        for text in [test.out, provider.refusal()?] {
            ensure!(text.contains("conditional writes") && text.contains("--no-fencing"), "refusal: {text:?}");
            ensure!(!text.contains("<Code>"), "the refusal has XML: {text}");
        }
    }
    provider.survives_remount_and_restore(&["--no-fencing"])?;

    let mut mount = provider.mount("local", &[])?;
    let add = || provider.command(&["store", "add", "far", "s3://b/added"]).arg("--mount").arg(mount.point());
    ensure!(add().run()?.err.contains("--no-fencing"), "the store was added without the option");
    let added = add().arg("--no-fencing").ok()?;
    ensure!(added.contains("two machines"), "the risk is not explained: {added}");
    fs::create_dir(mount.point().join("far"))?;
    mount.program().arg("place").arg(mount.point().join("far")).arg("far").ok()?;
    mount.stop()?;
    mount.start()?;
    write(&mount.point().join("far/file"), 1, 5000)?;
    mount.stop()
}

/// fsync waits out throttling that lasts longer than a fixed number of quick retries would.
pub fn throttling(lab: &Lab) -> Check {
    let provider = Provider::new(lab, Quirk::Plain)?;
    let mut mount = provider.mount("data", &["--store", STORE])?;
    let end = Instant::now() + Duration::from_secs(6);
    provider.server.set(Quirk::Throttled(end));
    write(&mount.point().join("file"), 1, 5000)?;
    ensure!(Instant::now() >= end, "fsync returned before the store could have the file");
    mount.stop()
}

/// mkdir sends `Content-Length`, and a rename keeps its source if the copy fails with status 200.
pub fn attached(lab: &Lab) -> Check {
    let provider = Provider::new(lab, Quirk::FailedCopies)?;
    let mut mount = provider.mount("data", &[])?;
    let bucket = mount.point().join("bucket");
    fs::create_dir(&bucket)?;
    provider.command(&["attach", "s3://b/own"]).arg(&bucket).ok()?;
    fs::create_dir(bucket.join("new"))?;
    ensure!(provider.server.object("own/new/").is_some(), "mkdir made no marker");
    let content = write(&bucket.join("file"), 1, 5000)?;
    ensure!(fs::rename(bucket.join("file"), bucket.join("moved")).is_err(), "a failed copy passed for a rename");
    ensure!(provider.server.object("own/file") == Some(content), "the source of the rename is lost");
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()
}

/// `attach` warns of ignored conditions, and its test leaves no object.
pub fn ignored_conditions(lab: &Lab) -> Check {
    let provider = Provider::new(lab, Quirk::Plain)?;
    let mut mount = provider.mount("data", &[])?;
    for (name, quirk) in [("plain", Quirk::Plain), ("b2", Quirk::NoConditions), ("garage", Quirk::IgnoresConditions)] {
        provider.server.set(quirk);
        fs::create_dir(mount.point().join(name))?;
        let said = provider.command(&["attach", &format!("s3://b/{name}")]).arg(mount.point().join(name)).run()?;
        ensure!(said.err.contains("ignores conditional") == (name == "garage"), "{name}: {}", said.err);
        said.check()?;
    }
    ensure!(provider.server.keys().is_empty(), "objects are left: {:?}", provider.server.keys());
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()
}

/// An object with gzip reads as it is stored, and new content is neither archived nor called gzip.
pub fn archived_gzip(lab: &Lab) -> Check {
    let provider = Provider::new(lab, Quirk::ArchivedGzip)?;
    let mut mount = provider.mount("data", &[])?;
    for name in ["writer", "reader"] {
        fs::create_dir(mount.point().join(name))?;
        provider.command(&["attach", "s3://b/own", "--refresh", "0"]).arg(mount.point().join(name)).ok()?;
    }
    Tool::shell("seq 5000 | gzip >packed; cp packed writer/file; sync writer/file; cmp packed reader/file")
        .within(mount.point())
        .ok()?;
    Tool::shell("echo plain >writer/file; sync writer/file").within(mount.point()).ok()?;
    let last = provider.server.puts("own/file").pop().unwrap_or_default();
    ensure!(
        !last.contains_key("content-encoding") && !last.contains_key("x-amz-storage-class"),
        "stored with {last:?}"
    );
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()
}

/// A daemon without CA certificates and `CAP_SYS_PTRACE` attaches over HTTP, and stores another user's file once.
pub fn in_container(lab: &Lab) -> Check {
    let provider = Provider::new(lab, Quirk::Plain)?;
    let script = r#"
        mkdir mnt empty; chmod 755 .; : >none.pem
        SSL_CERT_FILE=$PWD/none.pem SSL_CERT_DIR=$PWD/empty \
            setpriv --bounding-set -sys_ptrace "$PROGRAM" mount --data data mnt -o uid=65534
        mkdir mnt/bucket; "$PROGRAM" attach s3://b/own mnt/bucket --endpoint "$ENDPOINT"
        setpriv --reuid 65534 --regid 65534 --clear-groups \
            bash -c 'exec 3>mnt/bucket/lines; for line in 1 2 3; do echo $line >&3; done'
        head -c 1M /dev/zero >mnt/bucket/large
        "$PROGRAM" detach mnt/bucket; "$PROGRAM" umount mnt"#;
    let shell = Tool::shell(script).within(provider.scratch.path()).env("ENDPOINT", &provider.server.endpoint);
    let shell = shell.env("PROGRAM", std::path::absolute(&lab.binary)?);
    VARIABLES.iter().fold(shell, |shell, (name, value)| shell.env(name, value)).ok()?;
    let uploads = provider.server.puts("own/lines").len();
    ensure!(uploads == 1 && provider.server.object("own/large").is_some(), "{uploads} uploads of one file");
    Ok(())
}
