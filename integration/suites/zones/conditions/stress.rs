//! Real programs that share a tree from two nodes at once, and a node with a full disk.

use std::fs::{self, File};
use std::io::Write;
use std::time::{Duration, Instant};

use rustix::fs::XattrFlags;

use nexus_harness::case::Case;
use nexus_harness::cluster::Cluster;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

/// How long the members may take to converge.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of 60 KB changes that overflow the full node's log.
const LARGE_CHANGES: usize = 1200;
/// The size of the disk that is filled. Catching up on the large changes takes about 330 MiB of log, metadata and
/// reserves, and 75 MiB more if a snapshot is sent. That must fit once the ballast is gone.
const SMALL_DISK_MIB: u64 = 700;
/// How long an operation may take while one node's disk is full.
const PROMPT: Duration = Duration::from_secs(10);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("two nodes push to one git repository", git),
        Case::new("two nodes build one tree", build),
        Case::new("a full disk affects only its own node", full_disk).alone(),
    ]
}

const GIT: &str = "git -c user.name=x -c user.email=x@y -c init.defaultBranch=main -c safe.directory='*'";
const PUSHES: usize = 5;

/// Two nodes push concurrently. The loser rebases and retries.
fn git(lab: &Lab) -> Check {
    let zone = Cluster::on_this_host(lab, 2, "")?;
    Tool::shell(&format!("{GIT} init -q --bare origin.git")).within(zone.zone(0)).ok()?;
    let work = |number: usize| {
        let line = format!(
            "mkdir work{number} && cd work{number} && {GIT} init -q && {GIT} remote add origin ../origin.git
             for i in $(seq {PUSHES}); do
                 echo $i > file-{number}-$i && {GIT} add . && {GIT} commit -qm '{number} $i'
                 for try in $(seq 20); do
                     if {GIT} pull -q --rebase origin main 2>/dev/null || ! {GIT} ls-remote --exit-code -q origin main; then
                         {GIT} push -q origin HEAD:main 2>/dev/null && continue 2
                     fi
                 done
                 echo push $i failed; exit 1
             done"
        );
        Tool::shell(&line).within(zone.zone(number)).ok().during(format!("node {number}"))
    };
    let (one, two) = std::thread::scope(|scope| {
        let other = scope.spawn(|| work(1));
        (work(0), other.join())
    });
    one?;
    two.unwrap_or_else(|_| Ok(String::new()))?;
    for number in 0..2 {
        let line = format!("{GIT} fsck --strict --no-dangling && {GIT} rev-list --count main");
        let output = Tool::shell(&line).within(zone.zone(number).join("origin.git")).ok()?;
        ensure!(output.trim() == (2 * PUSHES).to_string(), "node {number} has {output} commits, not {}", 2 * PUSHES);
    }
    zone.agree(TIMEOUT)?;
    zone.finish()
}

const SOURCES: usize = 30;

/// Two nodes each compile half of the objects concurrently. Afterwards both consider the build up to date.
fn build(lab: &Lab) -> Check {
    let zone = Cluster::on_this_host(lab, 2, "")?;
    let tree = zone.zone(0).join("tree");
    fs::create_dir(&tree)?;
    let mut main = String::from("int printf(const char *, ...);\n");
    let mut sum = String::from("0");
    for number in 0..SOURCES {
        fs::write(
            tree.join(format!("s{number}.c")),
            format!("#include \"all.h\"\nint f{number}(void) {{ return {number}; }}\n"),
        )?;
        main += &format!("int f{number}(void);\n");
        sum += &format!(" + f{number}()");
    }
    fs::write(tree.join("all.h"), "/* for all */\n")?;
    fs::write(tree.join("main.c"), format!("{main}int main(void) {{ return printf(\"%d\\n\", {sum}) < 0; }}\n"))?;
    fs::write(
        tree.join("Makefile"),
        format!(
            "OBJECTS := $(foreach n,$(shell seq 0 {}),s$(n).o)\nprogram: main.o $(OBJECTS)\n\t$(CC) -o $@ $^\n\
             %.o: %.c all.h\n\t$(CC) -c -o $@ $<\nfirst: $(wordlist 1,{half},$(OBJECTS))\n\
             second: $(wordlist {next},{SOURCES},$(OBJECTS))\n.PHONY: first second\n",
            SOURCES - 1,
            half = SOURCES / 2,
            next = SOURCES / 2 + 1,
        ),
    )?;
    let make =
        |node: usize, what: &str| Tool::new("make").args(["-s", "-j2", what]).within(zone.zone(node).join("tree")).ok();
    let (first, second) = std::thread::scope(|scope| {
        let other = scope.spawn(|| make(1, "second"));
        (make(0, "first"), other.join())
    });
    first?;
    second.unwrap_or_else(|_| Ok(String::new()))?;
    for node in [1, 0] {
        make(node, "program")?;
        let output = Tool::new("./program").within(zone.zone(node).join("tree")).ok()?;
        ensure!(
            output.trim() == (SOURCES * (SOURCES - 1) / 2).to_string(),
            "the program of node {node} printed {output}"
        );
    }
    let again = Tool::new("make").args(["-q", "program"]).within(zone.zone(0).join("tree")).run()?;
    ensure!(again.code == 0, "make considers the other node's output out of date");
    zone.agree(TIMEOUT)?;
    zone.finish()
}

/// The other members continue, and the full node recovers once it has disk space.
fn full_disk(lab: &Lab) -> Check {
    let small = 2;
    let zone = Cluster::on_disks(lab, 3, "", |number| (number == small).then_some(SMALL_DISK_MIB))?;
    fs::write(zone.zone(small).join("before"), "from before")?;
    zone.agree(TIMEOUT)?;
    let ballast = zone.disk(small).join("ballast");
    let mut file = File::create(&ballast)?;
    for piece in [1 << 20, 4096] {
        while file.write_all(&vec![0x5a; piece]).is_ok() {}
    }
    drop(file);
    let content = vec![7u8; 64 << 10];
    let mut slowest = Duration::ZERO;
    for number in 0..400 {
        let start_time = Instant::now();
        let path = zone.zone(number % 2).join(format!("file {number}"));
        fs::write(&path, &content).during(format!("{} beside a full disk", path.display()))?;
        slowest = slowest.max(start_time.elapsed());
    }
    println!("    400 files of 64 KiB beside a full disk, the slowest took {slowest:?}");
    ensure!(slowest < PROMPT, "a file took {slowest:?} because another node's disk is full");
    let start_time = Instant::now();
    let seen = fs::read(zone.zone(small).join("before"));
    ensure!(start_time.elapsed() < PROMPT, "the full node did not respond for {:?}", start_time.elapsed());
    println!("    a read on the node with the full disk: {:?}", seen.map(|bytes| bytes.len()));
    // More than the full node's log can hold.
    let value = vec![7u8; 60_000];
    for number in 0..LARGE_CHANGES {
        let path = zone.zone(0).join(format!("file {}", number % 400));
        rustix::fs::setxattr(&path, format!("user.{}", number / 400), &value, XattrFlags::empty())
            .during(format!("large change {number} beside a full disk"))?;
    }
    zone.await_status_text(small, "DISK FULL")?;
    let refused = fs::write(zone.zone(small).join("too much"), "there is no space");
    ensure!(
        refused.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::StorageFull),
        "a write on the node with the full disk returned {refused:?}"
    );
    fs::remove_file(&ballast)?;
    zone.agree(TIMEOUT)?;
    fs::write(zone.zone(small).join("after"), "there is space").during("a write after space was freed")?;
    zone.agree(TIMEOUT)?;
    for number in [0, 199, 399] {
        let read = fs::read(zone.zone(small).join(format!("file {number}"))).during("a read after space was freed")?;
        ensure!(read == content, "file {number} has wrong content");
    }
    zone.finish()
}
