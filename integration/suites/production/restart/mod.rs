//! Restarts without unmounting, and `mount --supervise`. Each case is a function in `cases.py`.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use nexus_harness::transport::Transport;
use nexus_harness::{ports, s3};

const FILES: [(&str, &str); 5] = [
    ("polling.py", include_str!("../../../polling/polling.py")),
    ("cases.py", include_str!("cases.py")),
    ("daemon.py", include_str!("daemon.py")),
    ("held.py", include_str!("held.py")),
    ("load.py", include_str!("load.py")),
];

const CASES: [&str; 13] = [
    "keeps what programs hold in every local mount",
    "keeps views and guards in force",
    "keeps a run with its rules and quota",
    "keeps what the programs of a client hold",
    "keeps what programs hold in an attached bucket",
    "keeps cached writes and remounted options",
    "keeps the process and ports of a server",
    "leaves the old binary running if the new one fails",
    "lets only the owner choose the binary",
    "is refused for what it cannot carry over",
    "works under a supervisor that mounts again after a crash",
    "works with content in a bucket",
    "frees unlinked files once they are closed",
];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |name: &'static str| Case::new(format!("restart {name}"), move |lab| run(lab, name));
    let under_load = |name| case(name).heavy().requires(|lab| lab.needs_tool("bin/fsx"));
    let special = [
        case("keeps what programs hold in a zone").heavy(),
        case("works for an ordinary user"),
        case("is refused over io_uring").requires(|_| Transport::Ring.needed()),
        under_load("goes unnoticed under load"),
        under_load("goes unnoticed a hundred times").long(),
        under_load("goes unnoticed in zones and further mounts").long(),
    ];
    CASES.into_iter().map(case).chain(special).collect()
}

fn run(lab: &Lab, name: &str) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "restart")?;
    FILES.iter().try_for_each(|(file, text)| fs::write(scratch.path().join(file), text))?;
    let mut tool = Tool::new("python3").arg(scratch.path().join("cases.py")).arg(name.replace(' ', "_"));
    let bucket = name.ends_with("bucket").then(|| s3::Server::start(lab, &scratch)).transpose()?;
    if let Some(bucket) = &bucket {
        tool = tool.env("BUCKET", bucket.url("restart")).env("ENDPOINT", bucket.endpoint());
        tool = tool.env("AWS_ACCESS_KEY_ID", s3::KEYS.0).env("AWS_SECRET_ACCESS_KEY", s3::KEYS.1);
    }
    let addresses = [ports::address()?, ports::address()?, ports::address()?].join(" ");
    let tool = tool.env("BINARY", &lab.binary).env("FSX", lab.tools.join("fsx")).env("ADDRESSES", addresses);
    print!("{}", tool.within(scratch.path()).timeout_s(900).ok()?);
    Ok(())
}
