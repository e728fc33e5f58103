//! Creates a volume's branch on the server, with the rights of the pod's token.

use std::time::Duration;

use nexus::remote::messages::{BranchStatus, FileRef, NameRef};
use nexus_control::{Client, ControlError, calls};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_kernel::{Clock, SystemClock};
use nexus_remote::Endpoint;

use crate::volume::NewBranch;

/// How long each request may take. The kubelet waits two minutes for a call.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the branch, or finishes what an earlier call has begun.
pub(crate) fn ensure(server: Endpoint, wanted: &NewBranch) -> CodedResult<()> {
    let client = Client::of_endpoint(server);
    // Looking comes first, because creating would put a new branch in the place of an expired one with the pod's work.
    let branch = match find_own(&client, wanted)? {
        Some(branch) => branch,
        None => create(&client, wanted)?,
    };
    match (branch.expires, wanted.ttl_sec) {
        (Some(expires), _) if expires <= SystemClock.now().sec => {
            Err(error!(InvalidState, "it has expired").hint("`nexus-fuse branch set --ttl` gives it more time"))
        }
        (None, Some(ttl_sec)) => {
            client.call(calls::expire_branch(branch.name, ttl_sec), TIMEOUT)?;
            Ok(())
        }
        _ => Ok(()),
    }
}

fn create(client: &Client, wanted: &NewBranch) -> CodedResult<BranchStatus> {
    let dir = Some(FileRef::by_path(&wanted.directory));
    let from = wanted.snapshot.clone().map(|name| NameRef { name, dir: None });
    match client.call(calls::create_branch(dir, wanted.name.clone(), from, None, wanted.quota_bytes), TIMEOUT) {
        // Another pod may just have created it.
        Err(ControlError::Refused(error)) => find_own(client, wanted)?.ok_or(error),
        result => Ok(result?),
    }
}

/// Returns the branch of this name. Fails unless it is one that the same volume would have created.
fn find_own(client: &Client, wanted: &NewBranch) -> CodedResult<Option<BranchStatus>> {
    let branches = client.call(calls::list_branches(), TIMEOUT)?;
    let Some(found) = branches.into_iter().find(|branch| branch.name == wanted.name) else { return Ok(None) };
    let caller = client.call(calls::who_am_i(), TIMEOUT)?.principal;
    let has_directory = found
        .parent
        .as_ref()
        .is_some_and(|parent| parent.in_branch.is_none() && parent.directory.0 == wanted.directory);
    if !has_directory || found.from != wanted.snapshot || found.creator.as_ref() != Some(&caller) {
        let directory = printable(&wanted.directory);
        return Err(error!(InvalidState, "the name is taken by a branch that {caller} has not made from {directory}")
            .hint("choose another name, or leave out branchOf to mount that branch"));
    }
    Ok(Some(found))
}
