//! `nexus-fuse rebac test`: runs the assertions in OpenFGA store files.

use std::path::PathBuf;

use clap::Args;
use nexus_kernel::util::text::printable;
use serde_json::json;

use crate::exit::CommandResult;
use crate::output::{Format, check_status, warn};

const EXAMPLES: &str = "\
Examples:
  nexus-fuse rebac test model.fga.yaml
  nexus-fuse rebac test tests/*.fga.yaml

Needs no volume. Prints each assertion that fails, and ends with `N passed, M failed`. A file that is
invalid counts as one failure. The exit status is 1 if anything failed.";

/// Run the tests in store files of OpenFGA's CLI
#[derive(Args, Debug, Clone)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TestArgs {
    /// The store files, such as model.fga.yaml
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    format: Format,
}

/// Runs the command.
pub(super) fn run(args: &TestArgs) -> CommandResult {
    let (mut passed, mut failures, mut errors) = (0, Vec::new(), Vec::new());
    for file in &args.files {
        match nexus_rebac::run_store_file(file) {
            Ok(report) => {
                passed += report.passed;
                failures.extend(report.failures.iter().map(|failure| format!("{}: {failure}", printable(file))));
            }
            Err(error) => errors.push(error.to_string()),
        }
    }
    errors.iter().for_each(|error| warn(error));
    let failed = failures.len() + errors.len();
    let json = json!({ "passed": passed, "failed": failed, "failures": failures, "errors": errors });
    failures.push(format!("{passed} passed, {failed} failed"));
    args.format.print(&failures, &json).map(|_| check_status(failed == 0))
}
