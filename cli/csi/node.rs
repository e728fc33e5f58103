//! [`Node`]: publishes and unpublishes volumes.
//!
//! The plugin can be killed at any step, and the kubelet then repeats its call. So each call starts from what it finds:
//! the volume's directory, its daemon, and the mount table. The plugin never enters a mount, where it could hang.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use nexus_control::Token;
use nexus_errors::{CodedError, CodedResult, Context, ErrorCode, error};
use nexus_kernel::util::text::printable;
use nexus_mount::remote::RemoteMount;
use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;

use crate::daemon::mount_at;
use crate::messages::{NodePublishVolumeRequest, NodeUnpublishVolumeRequest};
use crate::metrics::Metrics;
use crate::settings::Settings;
use crate::state::{VolumeDir, if_present};
use crate::volume::{Volume, is_direct};
use crate::{branch, daemon};

/// The volumes of this node.
pub(crate) struct Node {
    pub settings: Settings,
    pub metrics: Metrics,
    /// The targets of the calls in flight.
    busy: Mutex<HashSet<PathBuf>>,
    /// Held from counting the volumes to adding one.
    admission: Mutex<()>,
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
    pub(crate) fn new(settings: Settings) -> Node {
        Node { settings, metrics: Metrics::default(), busy: Mutex::default(), admission: Mutex::default() }
    }

    /// Mounts a volume. For one that is mounted, it only passes on the token, and needs no server.
    pub(crate) fn publish(&self, request: &NodePublishVolumeRequest) -> CodedResult<()> {
        let claim = self.claim(&request.volume_id, &request.target_path)?;
        let dir = &claim.dir;
        let volume = Volume::parse(request, claim.target.clone())?;
        let token = token_of(request)?;
        if dir.volume()?.is_some_and(|published| !volume.matches(published)) {
            return Err(error!(AlreadyExists, "the target has another volume, or this one with other attributes"));
        }
        let found = mount_at(&volume.target)?;
        match (dir.daemon()?, &found) {
            (Some(_), Some(mount)) => {
                if let Err(error) = report_warning(dir, &volume, mount) {
                    tracing::warn!("cannot record the server's warning for {volume}: {error}");
                }
                // The plugin that mounted it may have been killed before this step.
                if !dir.was_published() {
                    dir.set_published()?;
                }
                return Ok(dir.set_token(&token)?);
            }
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
        if mounted.is_err()
            && found.is_none()
            && !dir.was_published()
            && dir.daemon()?.is_none()
            && let Err(error) = self.clear(&claim)
        {
            tracing::error!("{volume}: {error}");
        }
        mounted.context(&volume)
    }

    fn mount(&self, dir: &VolumeDir, volume: &Volume, token: &Token) -> CodedResult<()> {
        self.check_room(dir)?;
        // If the branch has been removed, the pod must not go on in a new one without its work.
        if !dir.was_published()
            && let Some(wanted) = &volume.new_branch
        {
            branch::ensure(self.settings.server.endpoint_with(token)?, wanted).context("cannot prepare its branch")?;
        }
        {
            let _admission = self.admission.lock();
            self.check_room(dir)?;
            dir.create(volume)?;
        }
        dir.set_token(token)?;
        let notes = daemon::start(dir).map_err(|error| explain_refusal(error, volume))?.notes.join("; ");
        if dir.was_published() {
            self.metrics.remounts.inc();
        }
        dir.set_published()?;
        tracing::info!("published {volume}, with its log in {}: {}", printable(&dir.log_file()), printable(&notes));
        Ok(())
    }

    fn check_room(&self, dir: &VolumeDir) -> CodedResult<()> {
        let limit = self.settings.max_volumes;
        if dir.volume()?.is_none() && VolumeDir::all(&self.settings.state_dir)?.len() >= limit {
            return Err(error!(LimitExceeded, "the node has reached its limit of {limit} volumes")
                .hint("raise --max-volumes, which is driver.maxVolumes in the chart"));
        }
        Ok(())
    }

    /// Unmounts a volume once the server has its changes. If some are lost, it fails once, after it has cleaned up.
    pub(crate) fn unpublish(&self, request: &NodeUnpublishVolumeRequest) -> CodedResult<()> {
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
        let cleared = self.clear(claim);
        complete.and(cleared)
    }

    /// Removes all that is left of a volume without a daemon.
    fn clear(&self, claim: &Claim<'_>) -> CodedResult<()> {
        detach(claim)?;
        let was_published = claim.dir.was_published();
        remove_state(&claim.dir)?;
        let target = printable(&claim.target);
        // Never recursively: files in it exist nowhere else.
        match if_present(fs::remove_dir(&claim.target)) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                if was_published {
                    self.metrics.losses.inc();
                }
                Err(error!(Damaged, "{target} has files that were written while nothing was mounted")
                    .hint("the server does not have them: on the node, move them elsewhere"))
            }
            result => result.map(drop).with_context(|| format!("cannot remove {target}")),
        }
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
    pub(crate) fn remove_orphans(&self) -> CodedResult<()> {
        for dir in VolumeDir::all(&self.settings.state_dir)? {
            let Some(volume) = dir.volume()? else { continue };
            if dir.daemon()?.is_none() && mount_at(&volume.target)?.is_none() && !volume.target.exists() {
                if let Err(loss) = self.check_loss(&dir) {
                    tracing::error!("{volume}: {loss}");
                }
                remove_state(&dir)?;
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

/// The server's refusal names the mount option, and does not tell a hidden directory from a missing one.
fn explain_refusal(error: CodedError, volume: &Volume) -> CodedError {
    if error.code() != ErrorCode::PermissionDenied || !volume.has_directory() {
        return error;
    }
    error.hint(
        "a valid token also needs a grant for `directory`, and in a branch or snapshot that path starts at its top",
    )
}

fn token_of(request: &NodePublishVolumeRequest) -> CodedResult<Token> {
    let Some(token) = request.secrets.get("token") else {
        return Err(error!(InvalidInput, "the volume has no token")
            .hint("set nodePublishSecretRef to a Secret with the key `token`"));
    };
    Token::presented(token).context("the Secret's key `token`")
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

/// Logs each warning of the server once.
fn report_warning(dir: &VolumeDir, volume: &Volume, mount: &RemoteMount) -> CodedResult<()> {
    let warning = mount.warning();
    if warning != dir.warning()? {
        if let Some(text) = &warning {
            tracing::warn!("{volume}: {}", printable(text));
        }
        dir.set_warning(warning.as_deref())?;
    }
    Ok(())
}

/// Keeps the problems from the daemon's log in the plugin's, since they may say why a pod has failed.
fn remove_state(dir: &VolumeDir) -> CodedResult<()> {
    if let Some(volume) = dir.volume()? {
        for line in dir.logged_problems() {
            tracing::warn!("{volume} has logged: {line}");
        }
    }
    Ok(dir.remove()?)
}
