//! Attaches and detaches a daemon's buckets, and saves them in the data directory for the next mount.

mod handover;

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::bucketfs::{BucketConfig, BucketFs, SavedBucket};
use nexus::cloud::{ObjectPrefetcher, TransferMemory};
use nexus::config::{CredentialsFile, LimitsChange, StoreLocation, StoreUrl};
use nexus::state::{Condition, ConditionKind};
use nexus_control::{Spec, SpecLimits};
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::model::{Inode, InodeFlags};
use nexus_kernel::ports::object_store::StoreStats;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::{MountTable, PinnedDir, is_attached};
use nexus_kernel::{FileId, Ino, NexusFs, ZoneIndex};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use self::handover::AttachmentHandover;
pub use self::handover::SavedAttachments;
use crate::exports::{Location, find_exact, find_root};
use crate::front_end::{BucketMount, LinuxMount, Mounts, Unmount};
use crate::mountinfo;

/// Maximum number of attachments per volume.
const MAX_ATTACHMENTS: usize = 64;
/// How long a detach and an unmount wait for uploads of closed files. Unfinished uploads stay on the local disk.
const DETACH_WAIT: Duration = Duration::from_secs(25);
const UNMOUNT_WAIT: Duration = Duration::from_secs(3);

/// An entry of `attachments.json`.
#[derive(Serialize, Deserialize)]
struct Saved {
    #[serde(flatten)]
    spec: Spec,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    keep_mtime: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    ignores_conditions: bool,
}

fn read_saved(data: &Path) -> std::io::Result<Vec<Saved>> {
    Ok(state_file::read(&data.join(Spec::FILE), |json| serde_json::from_slice(json))?.unwrap_or_default())
}

struct Active {
    spec: Spec,
    keep_mtime: bool,
    /// What a test found when it was attached.
    ignores_conditions: bool,
    /// Its own mount inside the plain mount.
    mounted: Option<(Box<dyn LinuxMount>, PinnedDir)>,
    /// Survives an unmount and remount, because uploads may be in progress.
    attached: Option<Arc<BucketFs>>,
    /// The directory that it covers in the mount table, and its root there.
    in_table: Option<(FileId, FileId)>,
}

impl Active {
    fn new(spec: Spec, keep_mtime: bool) -> Active {
        Active { spec, keep_mtime, ignores_conditions: false, mounted: None, attached: None, in_table: None }
    }

    /// Removes its own mount, and gives files that were just closed `timeout` to reach the bucket.
    fn unmount(&mut self, mounts: &dyn Mounts, how: Unmount, timeout: Duration) -> CodedResult<()> {
        let mounted = self.mounted.as_ref().map(|(mounted, _)| mounted);
        mounted.map_or(Ok(()), |mounted| mounted.unmount(how))?;
        if let Some(attached) = &self.attached {
            let has_tables =
                mounts.exports().has_sessions() || mounts.locations().iter().any(|location| !location.is_plain);
            // Files that are open through a mount table stay open.
            if mounted.is_some() || how == Unmount::Lazy {
                attached.keep_open_files(|| !has_tables && mounted.is_none_or(|mounted| !mounted.is_served()));
            }
            attached.await_uploads(timeout);
        }
        self.mounted = None;
        Ok(())
    }
}

/// The current state of an attachment.
pub struct Listed {
    /// Its saved settings.
    pub spec: Spec,
    /// Its absolute path.
    pub target: PathBuf,
    /// Whether it is mounted.
    pub is_served: bool,
    /// Request statistics since it was mounted.
    pub traffic: StoreStats,
    /// The number of files on the local disk that wait to be uploaded.
    pub waiting_files: usize,
}

/// All attachments of a daemon.
pub struct Attachments {
    fs: Arc<NexusFs>,
    mounts: Arc<dyn Mounts>,
    data: PathBuf,
    /// The prefetcher that all attachments share. It exists while there is an attachment, and draws on `memory`.
    prefetcher: Mutex<Weak<ObjectPrefetcher>>,
    memory: Arc<TransferMemory>,
    active: Mutex<Vec<Active>>,
    /// Why the saved list could not be read. Nothing may replace it then.
    list_error: Mutex<Option<String>>,
}

impl Attachments {
    /// Nothing is attached until [`Attachments::restore`].
    pub fn new(volume: &Volume, mounts: Arc<dyn Mounts>) -> Attachments {
        Attachments {
            fs: volume.fs().clone(),
            mounts,
            data: volume.path().to_owned(),
            prefetcher: Mutex::default(),
            memory: volume.store_manager().transfer_memory().clone(),
            active: Mutex::default(),
            list_error: Mutex::default(),
        }
    }

    fn locations(&self) -> impl Iterator<Item = Location> {
        self.mounts.locations().into_iter()
    }

    /// The attachment's path in the oldest mount that shows it.
    fn target(&self, spec: &Spec) -> Option<PathBuf> {
        self.locations().find_map(|location| location.show(&spec.path))
    }

    /// The path from the volume's root of an absolute path in one of its mounts.
    fn volume_path(&self, target: &Path) -> Option<PathBuf> {
        let around = self.locations().filter(|location| target.starts_with(&location.target));
        let location = around.max_by_key(|location| location.target.components().count())?;
        let rest = target.strip_prefix(&location.target).ok()?;
        let is_below = rest.file_name().is_some() && rest.components().all(|part| matches!(part, Component::Normal(_)));
        is_below.then(|| location.subdir.join(rest))
    }

    fn position(&self, active: &[Active], target: &Path) -> CodedResult<usize> {
        let path = self.volume_path(target);
        let at = active.iter().position(|active| Some(&active.spec.path) == path.as_ref());
        at.ok_or_else(|| error!(NotFound, "no bucket is attached at {}", printable(&target)))
    }

    /// The path of a directory from the volume's root, through the first mount point of each zone on the way.
    fn path_of(&self, mut dir: FileId) -> Option<PathBuf> {
        let zones = self.fs.router().zones();
        let mut names = Vec::new();
        for _ in 0..zones.len() {
            names.splice(0..0, self.fs.path_in_zone(dir).ok()?);
            if dir.zone() == ZoneIndex(0) {
                return Some(names.iter().map(|name| OsStr::from_bytes(name)).collect());
            }
            let id = self.fs.router().zone(dir.zone()).ok()?.info().id;
            let mut places = zones.iter().flat_map(|(index, _)| self.fs.zone_mounts(*index).unwrap_or_default());
            dir = places.find(|place| place.target.zone == id)?.node;
        }
        None
    }

    /// Saves and restores the buckets at a restart.
    pub fn handover(&self) -> AttachmentHandover<'_> {
        AttachmentHandover(self)
    }

    /// Whether a bucket is attached at or below a directory.
    pub(crate) fn is_any_within(&self, dir: FileId) -> bool {
        let active = self.active.lock();
        let tree = self.mounts.exports().tree();
        active.iter().filter_map(|active| active.in_table).any(|(covered, _)| tree.is_within(covered, dir))
    }

    /// The directories that buckets are attached to.
    pub(crate) fn covered(&self) -> Vec<FileId> {
        self.active.lock().iter().filter_map(|active| Some(active.in_table?.0)).collect()
    }

    /// The directories that are covered by a bucket that is not read-only.
    pub(crate) fn covered_writable(&self) -> Vec<FileId> {
        let active = self.active.lock();
        active.iter().filter(|active| !active.spec.read_only).filter_map(|active| Some(active.in_table?.0)).collect()
    }

    /// Whether `device` is the nested mount of an attached bucket.
    pub(crate) fn is_mounted_on(&self, device: (u32, u32)) -> bool {
        self.active
            .lock()
            .iter()
            .any(|active| active.mounted.as_ref().is_some_and(|(mount, _)| mount.device() == device))
    }

    /// All attachments, with the paths that their directories have now.
    fn active(&self) -> MutexGuard<'_, Vec<Active>> {
        let mut active = self.active.lock();
        let mut moved = false;
        let plain = self.locations().find(|location| location.is_plain);
        let table = if active.is_empty() { Vec::new() } else { mountinfo::mounts().unwrap_or_default() };
        for Active { spec, mounted, in_table, .. } in active.iter_mut() {
            let path = match (mounted, &plain) {
                (Some((mounted, _)), Some(plain)) => {
                    mounted.follow(&table, &plain.target);
                    mounted.target().strip_prefix(&plain.target).ok().map(|path| plain.subdir.join(path))
                }
                _ => in_table.and_then(|(covered, _)| self.path_of(covered)),
            };
            if let Some(path) = path.filter(|path| *path != spec.path) {
                spec.path = path;
                moved = true;
            }
        }
        if moved && let Err(problem) = self.save(&active) {
            tracing::warn!("{problem}");
        }
        active
    }

    fn file(&self) -> PathBuf {
        self.data.join(Spec::FILE)
    }

    /// Whether [`Attachments::restore`] may find any.
    pub fn are_any_saved(volume: &Volume) -> bool {
        !read_saved(volume.path()).is_ok_and(|saved| saved.is_empty())
    }

    /// The directories that [`Attachments::restore`] would cover, from the volume's root.
    pub fn saved_paths(volume: &Volume) -> Vec<PathBuf> {
        let saved = read_saved(volume.path()).unwrap_or_default();
        saved.into_iter().map(|saved| current_path(volume.fs(), &saved.spec).unwrap_or(saved.spec.path)).collect()
    }

    /// Mounts the saved attachments. One that fails is logged, and stays saved.
    pub fn restore(&self) {
        self.load();
        self.resume();
    }

    /// Reads the list of attachments, unless it has been read.
    fn load(&self) {
        if !self.active.lock().is_empty() {
            return;
        }
        let read = read_saved(&self.data);
        *self.list_error.lock() = read.as_ref().err().map(ToString::to_string);
        let Ok(specs) = read else { return };
        let mut active = self.active.lock();
        active.extend(specs.into_iter().map(|Saved { spec, keep_mtime, ignores_conditions }| Active {
            ignores_conditions,
            ..Active::new(self.found(spec), keep_mtime)
        }));
        // Entries that were saved without a number have just been given one.
        if !active.is_empty()
            && let Err(problem) = self.save(&active)
        {
            tracing::warn!("{problem}");
        }
    }

    /// Updates `spec` with its directory's current path, which a killed daemon may not have saved.
    fn found(&self, spec: Spec) -> Spec {
        let inode = |node: FileId| (node.zone() == ZoneIndex(0)).then_some(node.ino().0);
        match current_path(&self.fs, &spec) {
            Some(path) => Spec { path, ..spec },
            None => Spec { directory: find_root(&*self.fs, &spec.path).ok().and_then(inode), ..spec },
        }
    }

    /// Attaches a bucket at the absolute path `target`, optionally with modification times in object metadata.
    pub(crate) fn attach(&self, target: &Path, spec: Spec, keep_mtime: bool) -> CodedResult<()> {
        if let Some(condition) = self.list_condition() {
            return Err(error!(Damaged, "{}", condition.message));
        }
        let path = self.volume_path(target);
        let path = path
            .ok_or_else(|| error!(InvalidInput, "{} is not a directory below the mount point", printable(&target)))?;
        let spec = self.found(Spec { path, directory: None, ..spec });
        self.check_free(target, &spec.path)?;
        // Runs without the lock, because the bucket may be slow. A second mount on the same directory fails anyway.
        let mut new = Active::new(spec, keep_mtime);
        self.mount(&mut new, true).inspect_err(|_| self.remove(&new))?;
        let test_name = format!("nexus-test-{:016x}", new.spec.number);
        new.ignores_conditions =
            !new.spec.read_only && new.attached.as_ref().is_some_and(|bucket| bucket.ignores_conditions(&test_name));
        let mut active = self.active.lock();
        active.push(new);
        self.save(&active)
    }

    /// Fails if `path` overlaps another attachment, or if the maximum number is reached.
    fn check_free(&self, target: &Path, path: &Path) -> CodedResult<()> {
        let active = self.active();
        if active.iter().any(|other| other.spec.path.starts_with(path) || path.starts_with(&other.spec.path)) {
            return Err(
                error!(AlreadyExists, "{} already has an attached bucket", printable(&target)).hint("detach it first")
            );
        }
        if active.len() >= MAX_ATTACHMENTS {
            return Err(
                error!(LimitExceeded, "cannot attach more than {MAX_ATTACHMENTS} buckets").hint("detach one first")
            );
        }
        Ok(())
    }

    fn staging_dir(&self, spec: &Spec) -> PathBuf {
        self.data.join(format!("staged/{:016x}", spec.number))
    }

    /// Includes files whose record could not be written.
    fn waiting_files(&self, active: &Active) -> usize {
        let in_memory = active.attached.as_ref().map_or(0, |attached| attached.waiting_files());
        BucketFs::waiting_files_in(&self.staging_dir(&active.spec)).max(in_memory)
    }

    /// Takes an attachment out of the mount table, and deletes what it has staged.
    fn remove(&self, active: &Active) {
        if let Some((covered, _)) = active.in_table {
            self.mounts.exports().attached().detach(covered);
            self.mounts.invalidate_mount_point(covered);
        }
        if let Some(attached) = &active.attached {
            attached.discard();
        }
        let staging_dir = self.staging_dir(&active.spec);
        if staging_dir.exists()
            && let Err(error) = fs::remove_dir_all(&staging_dir)
        {
            tracing::warn!("cannot remove {}: {error}", printable(&staging_dir));
        }
    }

    /// Enters an attachment into the mount table, and mounts it inside the plain mount if that shows its directory.
    fn mount(&self, active: &mut Active, probe: bool) -> CodedResult<()> {
        let spec = &active.spec;
        let outside = || error!(InvalidState, "{} is outside the mounted part of the volume", printable(&spec.path));
        let target = self.target(spec).ok_or_else(outside)?;
        let (covered, root) = match active.in_table {
            Some(ids) => ids,
            None => {
                let covered = self.empty_directory(spec, &target)?;
                let attached = active.attached.clone().map_or_else(|| self.open(active, probe, None), Ok)?;
                let root = self.mounts.exports().attached().attach(covered, active.attached.insert(attached).clone());
                let root = root.with_context(|| format!("cannot attach at {}", printable(&target)))?;
                self.mounts.invalidate_mount_point(covered);
                *active.in_table.insert((covered, root))
            }
        };
        let plain = self.locations().find(|location| location.is_plain);
        let Some((target, plain)) = plain.and_then(|plain| Some((plain.show(&spec.path)?, plain))) else {
            return Ok(());
        };
        let tree = Arc::new(MountTable::new(plain.fs, self.mounts.exports().attached().clone()));
        let bucket = BucketMount { url: &spec.url, target: &target, read_only: spec.read_only, tree, root };
        let mounted = self.mounts.mount_bucket(bucket)?;
        active.mounted = Some((mounted, self.mounts.exports().attached().pin(covered)));
        Ok(())
    }

    /// Finds the directory that an attachment is to cover. Messages call it `target`.
    fn empty_directory(&self, spec: &Spec, target: &Path) -> CodedResult<FileId> {
        let target = printable(&target);
        let found = find_exact(&self.mounts.exports().tree(), &spec.path).map(|found| found.attr);
        match found.ok().filter(|found| found.inode.is_dir()) {
            None => Err(error!(InvalidInput, "{target} is not a directory").hint("create it with mkdir, then attach")),
            Some(dir)
                if dir.node.ino() == Ino::ROOT || is_attached(dir.node) || dir.inode.flags.has(InodeFlags::MOUNT) =>
            {
                Err(error!(Busy, "something is already mounted on {target}").hint("choose another directory"))
            }
            // The size of a directory is the number of its entries.
            Some(dir) if dir.inode.size > 0 => {
                Err(error!(InvalidState, "{target} is not empty").hint("choose an empty directory"))
            }
            Some(dir) => Ok(dir.node),
        }
    }

    fn open(&self, active: &Active, probe: bool, saved: Option<&SavedBucket>) -> CodedResult<Arc<BucketFs>> {
        let Active { spec, keep_mtime, .. } = active;
        let credentials = spec.credentials.clone();
        let credentials = credentials.map(|file| CredentialsFile { file, profile: spec.profile.clone() });
        let place = StoreLocation {
            coding: Default::default(),
            url: StoreUrl::parse_existing(&spec.url).or_code(ErrorCode::InvalidInput)?,
            endpoint: spec.endpoint.clone(),
            region: spec.region.clone(),
            credentials,
        };
        let prefetcher = self.prefetcher()?;
        // Each bucket gets its own memory budget, so that a stalled one does not block uploads to the others.
        let bucket = nexus::cloud::bucket(&place, spec.limits.into(), self.memory.share(), probe)?;
        let staging_dir = self.staging_dir(spec);
        fs::create_dir_all(&staging_dir).with_context(|| format!("cannot create {}", printable(&staging_dir)))?;
        let private = self.private_directory(spec);
        let owner = self.mounts.bucket_owner();
        let config = BucketConfig {
            refresh: Duration::from_secs(spec.refresh_sec),
            read_only: spec.read_only,
            volume: Arc::downgrade(&self.fs),
            uid: owner
                .uid
                .or(private.as_ref().map(|dir| dir.uid))
                .unwrap_or_else(|| rustix::process::geteuid().as_raw()),
            gid: owner
                .gid
                .or(private.as_ref().map(|dir| dir.gid))
                .unwrap_or_else(|| rustix::process::getegid().as_raw()),
            keep_mtime: *keep_mtime,
            staging_dir,
        };
        let fs = match saved {
            Some(saved) => BucketFs::resume(bucket, config, prefetcher, saved)?,
            None => BucketFs::start(bucket, config, prefetcher)?,
        };
        if let Some(dir) = private {
            // With an ACL, the group's bits are only its mask.
            fs.set_mode(dir.mode & if dir.flags.has(InodeFlags::ACL_ACCESS) { 0o700 } else { 0o777 });
        }
        Ok(Arc::new(fs))
    }

    /// The directory that an attachment covers, if it keeps any user from reading. The bucket then takes its owner and mode.
    fn private_directory(&self, spec: &Spec) -> Option<Inode> {
        let dir = self.fs.getattr(find_root(&*self.fs, &spec.path).ok()?).ok()?.inode;
        (dir.mode & 0o055 != 0o055 || dir.flags.has(InodeFlags::ACL_ACCESS)).then_some(dir)
    }

    fn prefetcher(&self) -> nexus_kernel::Result<Arc<ObjectPrefetcher>> {
        let mut prefetcher = self.prefetcher.lock();
        if let Some(prefetcher) = prefetcher.upgrade() {
            return Ok(prefetcher);
        }
        let new = ObjectPrefetcher::new(self.memory.share())?;
        *prefetcher = Arc::downgrade(&new);
        Ok(new)
    }

    fn save(&self, active: &[Active]) -> CodedResult<()> {
        let specs: Vec<Saved> = active
            .iter()
            .map(|active| Saved {
                spec: active.spec.clone(),
                keep_mtime: active.keep_mtime,
                ignores_conditions: active.ignores_conditions,
            })
            .collect();
        let write = || -> std::io::Result<()> {
            AtomicFile::new(&self.file()).write(&serde_json::to_vec_pretty(&specs)?, SyncScope::Full)?;
            Ok(())
        };
        write().context("the change is in effect, but cannot be saved for the next mount")
    }

    /// Detaches the bucket at the absolute path `target`. Fails while files wait to be uploaded, unless `discard` is
    /// set.
    pub(crate) fn detach(&self, target: &Path, discard: bool) -> CodedResult<()> {
        let active = self.active();
        let attached = active.get(self.position(&active, target)?).and_then(|active| active.attached.clone());
        drop(active);
        if let Some(attached) = attached.filter(|_| !discard) {
            attached.await_uploads(DETACH_WAIT);
        }
        let mut active = self.active();
        let at = self.position(&active, target)?;
        if active.get(at).and_then(|found| found.in_table).is_some_and(|(_, root)| self.mounts.is_in_use(root.zone())) {
            return Err(error!(Busy, "{} is in use", printable(&target))
                .hint("close its files, and unmount any mount of a directory in it"));
        }
        let mut waiting = active.get(at).map_or(0, |active| self.waiting_files(active));
        if let Some(found) = active.get_mut(at).filter(|_| waiting == 0 || discard) {
            found.unmount(&*self.mounts, Unmount::WhenIdle, if discard { Duration::ZERO } else { DETACH_WAIT })?;
            // A file that was closed a moment ago may only now have been queued.
            waiting = self.waiting_files(found);
            if waiting > 0 && !discard {
                self.mount(found, false)?;
            }
        }
        if waiting > 0 && !discard {
            return Err(error!(Busy, "{waiting} of the files in {} are not uploaded yet", printable(&target))
                .hint("wait until `nexus-fuse status` shows none, or delete them with --discard"));
        }
        self.remove(&active.remove(at));
        self.save(&active)
    }

    /// Unmounts all attachments so that the outer mount can be unmounted. They stay saved. If one is in use, this
    /// mounts the others again and fails.
    pub fn suspend(&self, how: Unmount) -> CodedResult<()> {
        let began = Instant::now();
        let unmount =
            |active: &mut Active| active.unmount(&*self.mounts, how, UNMOUNT_WAIT.saturating_sub(began.elapsed()));
        let result = self.active().iter_mut().try_for_each(unmount);
        if result.is_err() {
            self.resume();
        }
        result
    }

    /// Mounts the attachments again after [`Attachments::suspend`].
    pub fn resume(&self) {
        let mut active = self.active.lock();
        let is_due = |active: &&mut Active| active.mounted.is_none() && self.target(&active.spec).is_some();
        for active in active.iter_mut().filter(is_due) {
            if let Err(why) = self.mount(active, false) {
                tracing::warn!("{} is not attached: {why}", printable(&active.spec.url));
            }
        }
    }

    /// Uploads what the buckets lack, also of open files. Returns the first error, after trying all.
    pub(crate) fn upload_all(&self) -> CodedResult<()> {
        let buckets = Vec::from_iter(
            self.active.lock().iter().filter_map(|active| Some((active.spec.url.clone(), active.attached.clone()?))),
        );
        let upload = |(url, bucket): &(String, Arc<BucketFs>)| {
            bucket
                .upload_all()
                .with_context(|| format!("files of the attached bucket {} are only on this disk", printable(url)))
        };
        Vec::from_iter(buckets.iter().map(upload)).into_iter().collect()
    }

    /// Changes the limits of the bucket attached at `target`, and returns the resulting limits.
    pub(crate) fn set_limits(&self, target: &Path, change: LimitsChange) -> CodedResult<SpecLimits> {
        let mut active = self.active();
        let at = self.position(&active, target)?;
        let Some(found) = active.get_mut(at) else { return Ok(SpecLimits::default()) };
        let limits = change.apply_to(found.spec.limits.into());
        found.spec.limits = limits.into();
        if let Some(attached) = &found.attached {
            attached.set_limits(limits);
        }
        self.save(&active)?;
        Ok(limits.into())
    }

    /// Reports a saved list that could not be read.
    pub(crate) fn list_condition(&self) -> Option<Condition> {
        let error = self.list_error.lock().clone()?;
        let message = format!("{error}; no bucket is attached until you repair or delete that file, and mount again");
        Some(Condition::new(ConditionKind::AttachmentNotMounted, message))
    }

    /// A warning for each attachment whose service ignores conditional writes.
    pub(crate) fn warnings(&self) -> Vec<Condition> {
        let warn = |active: &Active| {
            let target = self.target(&active.spec).filter(|_| active.ignores_conditions)?;
            let message = format!(
                "the service of {} ignores conditional writes, so a lock file (O_EXCL) does not keep other machines out",
                active.spec.url
            );
            Some(
                Condition::new(ConditionKind::AttachmentUnconditional, message)
                    .of_store(&target.to_string_lossy())
                    .warning(),
            )
        };
        self.active().iter().filter_map(warn).collect()
    }

    /// The attachments in the mounted part of the volume.
    pub fn list(&self) -> Vec<Listed> {
        let describe = |active: &Active| {
            Some(Listed {
                target: self.target(&active.spec)?,
                spec: active.spec.clone(),
                is_served: match self.locations().find(|location| location.show(&active.spec.path).is_some())? {
                    Location { is_plain: true, .. } => {
                        active.mounted.as_ref().is_some_and(|(mounted, _)| mounted.is_served())
                    }
                    _ => active.in_table.is_some(),
                },
                waiting_files: self.waiting_files(active),
                traffic: active.attached.as_ref().map(|attached| attached.stats()).unwrap_or_default(),
            })
        };
        self.active().iter().filter_map(describe).collect()
    }
}

/// Where the directory of an attachment is now, if its number is known.
fn current_path(fs: &NexusFs, spec: &Spec) -> Option<PathBuf> {
    let names = fs.path_in_zone(FileId::new(ZoneIndex(0), Ino(spec.directory?))).ok()?;
    Some(names.iter().map(|name| OsStr::from_bytes(name)).collect())
}
