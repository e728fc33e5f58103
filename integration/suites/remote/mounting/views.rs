//! What a remote mount shows: the token's view, with the zones and attached buckets inside it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::remote::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use nexus_harness::{ports, s3};

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("mounting: a client sees its view, with a zone and a bucket inside", contents).heavy(),
        Case::new("mounting: subdir, ro, uid and gid apply to a remote mount", options),
        Case::new("mounting: ACLs, attributes and flags reach the server", attributes),
    ]
}

fn shell(dir: &Path, script: &str) -> Check<String> {
    Tool::shell(script).within(dir).ok()
}

fn contents(lab: &Lab) -> Check {
    let (outside, zone_address) = (Scratch::new(&lab.scratch, "bucket")?, ports::address()?);
    let store = s3::Server::start(lab, &outside)?;
    let objects = store.dir().join("bucket/shared");
    fs::create_dir(&objects)?;
    fs::write(objects.join("object"), "in the bucket\n")?;
    let server =
        Server::with(lab, true, |daemon| store.credentials(daemon).with_arguments(&["--listen", &zone_address]))?;
    shell(&server.path("/"), "mkdir -p team/{bucket,zone} handbook private; echo in the zone >team/zone/file")?;
    server.ok("share team/zone")?;
    server.ok(&format!("attach --endpoint {} {} team/bucket", store.endpoint(), store.url("shared")))?;
    let token = server.user("bob", "editor", "team")?;
    server.grant("bob", "viewer", "handbook")?;

    let client = server.client(&token)?;
    let shown = shell(client.point(), "find * | sort | xargs; cat team/zone/file team/bucket/object")?;
    let names = "handbook team team/bucket team/bucket/object team/zone team/zone/file";
    ensure!(shown == format!("{names}\nin the zone\nin the bucket\n"), "the client shows {shown:?}");
    ensure!(!client.point().join("private").exists(), "a directory without a grant exists");
    ensure!(fs::write(client.point().join("handbook/new"), "").is_err(), "a viewer has created a file");
    shell(client.point(), "for dir in team team/zone team/bucket; do echo by bob >$dir/new; done")?;
    for path in [server.path("team/new"), server.path("team/zone/new"), objects.join("new")] {
        ensure!(fs::read_to_string(&path)? == "by bob\n", "{} has other content", path.display());
    }
    let mut client = client;
    client.stop()?;
    client.check_log()?;
    // Only this command unmounts the zone and the bucket first.
    let mut server = server;
    server.daemon.program().arg("umount").arg(server.daemon.point()).ok()?;
    server.daemon.ended()?;
    server.daemon.check_log()
}

fn options(lab: &Lab) -> Check {
    let server = Server::mounted(lab)?;
    shell(&server.path("/"), "mkdir -p a/b; echo content >a/b/file")?;
    let client =
        server.client_via(server.address(), &server.user("bob", "editor", "/")?, "subdir=a/b,ro,uid=7,gid=8")?;
    let file = client.point().join("file");
    let (content, metadata) = (fs::read_to_string(&file)?, fs::metadata(&file)?);
    ensure!((content.as_str(), metadata.uid(), metadata.gid()) == ("content\n", 7, 8), "{content:?}, {metadata:?}");
    let refusal = fs::write(&file, "changed").err().and_then(|error| error.raw_os_error());
    ensure!(refusal == Some(libc::EROFS), "a write ended with {refusal:?}");
    let ended = client.program().arg("mount").arg(client.point()).args(["-o", "remount,rw"]).run()?;
    ensure!(ended.code == 1 && ended.err.contains("mounted read-only"), "a remount: {ended:?}");
    server.finish([client])
}

fn attributes(lab: &Lab) -> Check {
    const SHOW: &str = "getfacl -nc file; getfattr -d file; lsattr file; stat -c %a file";
    let server = Server::mounted(lab)?;
    let client = server.client(&server.admin("ann")?)?;
    let change = "touch file; setfacl -m u:7:rw file; setfattr -n user.note -v kept file; chattr +i file; sync file";
    shell(client.point(), change)?;
    let (here, there) = (shell(client.point(), SHOW)?, shell(&server.path("/"), SHOW)?);
    let is_complete = ["user:7:rw-", "kept", "-i-"].iter().all(|part| here.contains(part));
    ensure!(is_complete && here == there, "the client shows {here:?}, and the server {there:?}");
    ensure!(fs::remove_file(client.point().join("file")).is_err(), "an immutable file was removed");
    server.finish([client])
}
