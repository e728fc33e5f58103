//! Tries each operation in each situation, and expects what the table of combinations says.

use std::collections::BTreeMap;
use std::fs;

use nexus_errors::combinations::{Operation, Refusal, Situation};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use nexus_harness::{ports, s3, status};

const FILES: [(&str, &str); 3] = [
    ("polling.py", include_str!("../../../polling/polling.py")),
    ("operations.py", include_str!("operations.py")),
    ("daemon.py", include_str!("../restart/daemon.py")),
];
/// The situations that are tried without `--full`.
const DEFAULT_SITUATIONS: [&str; 7] =
    ["active_run", "branch", "in_bucket", "in_zone", "open_by_client", "tracked", "workspace"];
/// The situations that start a zone.
const HEAVY_SITUATIONS: [Situation; 4] =
    [Situation::InZone, Situation::InEventualZone, Situation::Offline, Situation::ZoneBelow];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |&situation: &Situation| {
        let name = format!("features combine as the table says: {}", situation.key());
        let case = Case::new(name, move |lab| run(lab, situation)).heavy_if(HEAVY_SITUATIONS.contains(&situation));
        if DEFAULT_SITUATIONS.contains(&situation.key()) { case } else { case.long() }
    };
    Situation::ALL.iter().map(case).collect()
}

fn run(lab: &Lab, situation: Situation) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "combinations")?;
    FILES.iter().try_for_each(|(file, text)| fs::write(scratch.path().join(file), text))?;
    let bucket = s3::Server::start(lab, &scratch)?;
    let tool = Tool::new("python3").arg(scratch.path().join("operations.py")).arg(situation.key());
    let tool = tool.env("BUCKET", bucket.url("combinations")).env("ENDPOINT", bucket.endpoint());
    let tool = tool.env("AWS_ACCESS_KEY_ID", s3::KEYS.0).env("AWS_SECRET_ACCESS_KEY", s3::KEYS.1);
    let tool = tool.env("ADDRESSES", [ports::address()?, ports::address()?].join(" ")).env("BINARY", &lab.binary);
    let tool = tool.env("OPERATIONS", Vec::from_iter(Operation::ALL.iter().map(|operation| operation.key())).join(" "));
    let refusals: BTreeMap<String, String> = status::parse(&tool.within(scratch.path()).timeout_s(300).ok()?)?;
    for &operation in Operation::ALL {
        // An undo needs a run, which may be refused first.
        let first = Some(Operation::Run).filter(|run| operation == Operation::Undo && refusals.contains_key(run.key()));
        let expected = Refusal::of(operation, situation).map(|row| row.message(first.unwrap_or(operation)));
        let found = refusals.get(operation.key());
        let agrees =
            found.zip(expected.as_ref()).map_or(found == expected.as_ref(), |(error, text)| error.contains(text));
        ensure!(agrees, "{}: expected the refusal {expected:?}, got {found:?}", operation.key());
    }
    Ok(())
}
