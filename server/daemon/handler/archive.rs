//! Runs the owner's `export` and `import` in the daemon, which saves a round trip for each call.

use std::io::{BufReader, BufWriter};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nexus_archive::ImportOptions;
use nexus_control::{Parts, RawPath, Reply, Request};
use nexus_errors::{CodedResult, error};
use parking_lot::Mutex;

use super::session;
use crate::front_end::Mounts;
use crate::gate;

const BUFFER_BYTES: usize = 256 << 10;

/// Executes [`Request::Export`] or [`Request::Import`]. The archive passes through `stream`, and each problem with an
/// entry goes to `parts`.
pub(super) fn transfer(
    mounts: &dyn Mounts,
    request: &Request,
    stream: Option<OwnedFd>,
    parts: &mut Parts<'_>,
) -> CodedResult<Reply> {
    let _no_restart = gate::enter().ok_or_else(gate::restarting)?;
    let (Request::Export { site, .. } | Request::Import { site, .. }) = request else {
        return Err(error!(Protocol, "{} transfers no archive", request.name()));
    };
    let read_only = matches!(request, Request::Export { .. });
    let export = session::export(
        mounts,
        session::Shown::Whole { top: nexus_kernel::FileId::ROOT },
        Path::new("/"),
        read_only,
        None,
    );
    let export = export.map_err(|refusal| error!(Unavailable, "{refusal}"))?;
    let site =
        site.translate(&*export.fs).ok_or_else(|| error!(Unsupported, "only a client can reach that directory"))?;
    // Checked last, so that a client can ask whether all else is in order.
    let stream = UnixStream::from(stream.ok_or_else(|| error!(Protocol, "the request needs a descriptor"))?);
    // A client that is gone has closed the stream too.
    let mut report = |text: &str| drop(parts(Reply::Text { text: text.to_owned() }));
    let totals = match request {
        &Request::Import { restores_owners, keeps_existing, .. } => {
            let options = ImportOptions { restores_owners, keeps_existing, temporary_name: &Mutex::new(()) };
            let input = BufReader::with_capacity(BUFFER_BYTES, stream);
            site.enter(&*export.fs, |into| nexus_archive::import(into, &options, input, &mut report))?
        }
        Request::Export { excluded, .. } => {
            let excluded: Vec<PathBuf> = excluded.iter().map(|RawPath(path)| path.clone()).collect();
            let out = BufWriter::with_capacity(BUFFER_BYTES, stream);
            site.enter(&*export.fs, |from| nexus_archive::export(from, &excluded, out, &mut report))?
        }
        _ => Default::default(),
    };
    Ok(Reply::Transferred { totals })
}
