//! [`Node`]: publishes and unpublishes volumes.
//!
//! The plugin can be killed at any step, and the kubelet then repeats its call. So each call starts from what it finds:
//! the volume's directory, its daemon, and the mount table. The plugin never enters a mount, where it could hang.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use nexus_control::Token;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_mount::mounting::{table, through_parent};
use nexus_mount::remote::RemoteMount;
use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;

use crate::messages::{NodePublishVolumeRequest, NodeUnpublishVolumeRequest};
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::state::{VolumeDir, if_present};
use crate::volume::{Volume, is_direct};
use crate::{branch, daemon};

/// The volumes of this node.
pub struct Node {
    pub settings: Settings,
    pub metrics: Metrics,
    /// The targets of the calls in flight.
    busy: Mutex<HashSet<PathBuf>>,
}

/// One call's exclusive use of a target.
struct Claim<'a> {
    busy: &'a Mutex<HashSet<PathBuf>>,
    target: PathBuf,
    dir: VolumeDir,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.busy.lock().remove(&self.target);
    }
}

impl Node {
    pub fn new(settings: Settings) -> Node {
        Node { settings, metrics: Metrics::default(), busy: Mutex::default() }
    }

    /// Mounts a volume. For one that is mounted, it only passes on the token, and needs no server.
    pub fn publish(&self, request: &NodePublishVolumeRequest) -> CodedResult<()> {
        let claim = self.claim(&request.volume_id, &request.target_path)?;
        let dir = &claim.dir;
        let volume = Volume::parse(request, claim.target.clone())?;
        let token = token_of(request)?;
        if dir.volume()?.is_some_and(|published| published != volume) {
            return Err(error!(AlreadyExists, "the target has another volume, or this one with other attributes"));
        }
        let found = mount_at(&volume.target)?;
        match (dir.daemon()?, &found) {
            (Some(_), Some(_)) => return Ok(dir.set_token(&token)?),
            (Some(_), None) => return Err(error!(Busy, "the mount's daemon is still starting or exiting")),
            (None, Some(dead)) => {
                tracing::error!("the daemon of {volume} has died: its containers need a restart");
                remove_socket(dead)?;
            }
            (None, None) => {}
        }
        if let Err(loss) = self.check_loss(dir) {
            tracing::error!("{volume}: {loss}");
        }
        let mounted = self.mount(dir, &volume, &token);
        // The kubelet does not unpublish a volume that has failed for good.
        if mounted.is_err() && found.is_none() && dir.daemon()?.is_none() {
            clear(&claim)?;
        }
        mounted.context(&volume)
    }

    fn mount(&self, dir: &VolumeDir, volume: &Volume, token: &Token) -> CodedResult<()> {
        if let Some(wanted) = &volume.new_branch {
            branch::ensure(self.settings.server.endpoint_with(token)?, wanted).context("cannot prepare its branch")?;
        }
        dir.create(volume)?;
        dir.set_token(token)?;
        let notes = daemon::start(dir)?.notes.join("; ");
        tracing::info!("published {volume}, with its log in {}: {}", printable(&dir.log_file()), printable(&notes));
        Ok(())
    }

    /// Unmounts a volume once the server has its changes. If some are lost, it fails once, after it has cleaned up.
    pub fn unpublish(&self, request: &NodeUnpublishVolumeRequest) -> CodedResult<()> {
        let claim = self.claim(&request.volume_id, &request.target_path)?;
        let Some(volume) = claim.dir.volume()? else { return self.remove(&claim) };
        if volume.id != request.volume_id {
            return Err(error!(NotFound, "the target has another volume"));
        }
        self.remove(&claim).context(&volume)?;
        tracing::info!("unpublished {volume}");
        Ok(())
    }

    fn remove(&self, claim: &Claim<'_>) -> CodedResult<()> {
        if let Some(mount) = mount_at(&claim.target)?
            && claim.dir.daemon()?.is_some()
        {
            self.drain(&claim.dir, &mount)?;
        }
        detach(claim)?;
        daemon::await_exit(&claim.dir)?;
        let complete = self.check_loss(&claim.dir);
        let cleared = clear(claim);
        complete.and(cleared)
    }

    /// Has the daemon send its changes while it is still mounted, since it gives them up soon after an unmount.
    fn drain(&self, dir: &VolumeDir, mount: &RemoteMount) -> CodedResult<()> {
        let Err(error) = mount.send_changes() else { return Ok(()) };
        let mut why = error.to_string();
        if let Ok(info) = mount.info() {
            // Waiting cannot help, and the daemon reports the loss as it exits.
            if info.delegation.is_some_and(|delegation| delegation.lost.is_some()) {
                return Ok(());
            }
            why = info.problem.unwrap_or_else(|| "it is slow to answer".to_owned());
        }
        if let Some(left) = self.settings.drain_timeout.checked_sub(dir.keep_draining()?) {
            return Err(error!(
                Unavailable,
                "it stays mounted for up to {} more seconds, until the server confirms its last changes: {why}",
                left.as_secs()
            ));
        }
        dir.set_loss(&format!("the server did not confirm them within --drain-timeout: {why}"))?;
        daemon::end(dir, Signal::KILL)
    }

    /// Fails, once, if the daemon that has ended may have lost changes.
    fn check_loss(&self, dir: &VolumeDir) -> CodedResult<()> {
        let Some(why) = dir.take_loss()? else { return Ok(()) };
        self.metrics.losses.inc();
        Err(error!(Damaged, "its last changes may be lost: {why}")
            .hint("`nexus-fuse branch ls` shows whether its branch is incomplete"))
    }

    /// Removes the volumes whose targets are gone, and which the kubelet therefore no longer knows.
    pub fn remove_orphans(&self) -> CodedResult<()> {
        for dir in VolumeDir::all(&self.settings.state_dir)? {
            let Some(volume) = dir.volume()? else { continue };
            if dir.daemon()?.is_none() && mount_at(&volume.target)?.is_none() && !volume.target.exists() {
                if let Err(loss) = self.check_loss(&dir) {
                    tracing::error!("{volume}: {loss}");
                }
                dir.remove()?;
            }
        }
        Ok(())
    }

    fn claim(&self, volume_id: &str, target: &str) -> CodedResult<Claim<'_>> {
        if volume_id.is_empty() {
            return Err(error!(InvalidInput, "the request has no volume id"));
        }
        let target: PathBuf = Path::new(target).components().collect();
        let pods = self.settings.kubelet_dir.join("pods");
        if !is_direct(&target) || !target.parent().is_some_and(|parent| parent.starts_with(&pods)) {
            return Err(error!(InvalidInput, "the target '{}' is not below {}", printable(&target), printable(&pods))
                .hint("give --kubelet-dir the kubelet's root directory"));
        }
        if !self.busy.lock().insert(target.clone()) {
            return Err(error!(Busy, "another call for this target is in flight"));
        }
        Ok(Claim { busy: &self.busy, dir: VolumeDir::of(&self.settings.state_dir, &target), target })
    }
}

fn token_of(request: &NodePublishVolumeRequest) -> CodedResult<Token> {
    let Some(token) = request.secrets.get("token") else {
        return Err(error!(InvalidInput, "the volume has no token")
            .hint("set nodePublishSecretRef to a Secret with the key `token`"));
    };
    Token::presented(token).context("the Secret's key `token`")
}

fn mount_at(target: &Path) -> CodedResult<Option<RemoteMount>> {
    let Some(target) = through_parent(target) else { return Ok(None) };
    match table::mount_at(&target)? {
        Some(entry) if entry.is_remote() => Ok(Some(RemoteMount { entry })),
        Some(_) => Err(error!(InvalidState, "another file system is mounted on {}", printable(&target))),
        None => Ok(None),
    }
}

/// Unmounts even if a process of the node, such as a scanner, has a file open. The pod's own have ended.
fn detach(claim: &Claim<'_>) -> CodedResult<()> {
    let target = &claim.target;
    while let Some(mount) = mount_at(target)? {
        if claim.dir.daemon()?.is_none() {
            remove_socket(&mount)?;
        }
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW).context("cannot unmount it")?;
    }
    Ok(())
}

/// A killed daemon leaves its socket. That is named after the mount's device, which another may get after the unmount.
fn remove_socket(mount: &RemoteMount) -> CodedResult<()> {
    if_present(fs::remove_file(mount.socket()?))?;
    Ok(())
}

/// Removes all that is left of a volume without a daemon.
fn clear(claim: &Claim<'_>) -> CodedResult<()> {
    detach(claim)?;
    claim.dir.remove()?;
    // Never recursively: files in it were written while nothing was mounted, and exist nowhere else.
    if_present(fs::remove_dir(&claim.target)).with_context(|| format!("cannot remove {}", printable(&claim.target)))?;
    Ok(())
}
