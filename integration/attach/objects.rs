//! What other clients see of the objects that an attached bucket writes.

use super::Bench;
use crate::failure::{Check, ensure};
use crate::lab::Lab;
use crate::report::Case;
use crate::store::server::KEYS;
use crate::tool::Tool;

/// The cases.
pub fn cases() -> Vec<Case> {
    vec![Case::new("editing and renaming keep headers and metadata", headers)]
}

/// A signed request for an object below the attached prefix.
fn request(bench: &Bench, key: &str) -> Tool {
    let curl = Tool::new("curl").args(["-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
    let curl = curl.args(["-u", &format!("{}:{}", KEYS.0, KEYS.1), "-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD"]);
    curl.arg(format!("{}/bucket/shared/{key}", bench.server.endpoint()))
}

fn headers(lab: &Lab) -> Check {
    const KEPT: [&str; 3] = ["content-type: text/x-own", "cache-control: no-store", "x-amz-meta-team: web"];
    let bench = Bench::attached(lab)?;
    request(&bench, "a").args(["-X", "PUT", "-d", "one"]).args(KEPT.iter().flat_map(|header| ["-H", header])).ok()?;
    for (line, key, wanted) in [
        ("echo two >> a", "a", &KEPT[..]),
        ("mv a b.txt", "b.txt", &KEPT),
        ("head -c 9M /dev/zero | tee b.txt > /dev/null", "b.txt", &KEPT),
        ("echo new > page.html", "page.html", &["content-type: text/html"]),
    ] {
        Tool::shell(line).within(bench.here("")).ok()?;
        let head = request(&bench, key).arg("-I").ok()?;
        ensure!(wanted.iter().all(|header| head.lines().any(|found| found == *header)), "after {line}: {head}");
    }
    bench.finish()
}
