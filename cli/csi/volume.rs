//! Checks a request to publish, and turns it into a [`Volume`].
//!
//! Any pod's author writes the attributes, and this process is root on the node. So no attribute names a server, a path
//! of the node or a mount option, and unknown ones are refused.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use nexus::config::input;
use nexus_client::values::ttl;
use nexus_errors::{CodedResult, Context, ErrorCode, OrCode, error};
use nexus_kernel::util::text::printable;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::messages::{AccessMode, NodePublishVolumeRequest, VolumeCapability};

const ATTRIBUTES: [&str; 9] = ["branchOf", "branch", "snapshot", "directory", "quota", "ttl", "uid", "gid", "delegate"];
/// The start of the attributes that the kubelet adds.
const KUBELET_PREFIX: &str = "csi.storage.k8s.io/";
/// The `mountOptions` that a PersistentVolume may have. None gives a pod more than it has without.
const MOUNT_FLAGS: [&str; 5] = ["ro", "noexec", "nosuid", "nodev", "nosymfollow"];
const MAX_VALUE_BYTES: usize = 4096;

/// One pod's volume. The plugin of a later release reads it, and compares it with what it makes of the same request.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Volume {
    pub id: String,
    pub target: PathBuf,
    /// `NAMESPACE/NAME`, for messages.
    pub pod: String,
    /// The options of the remote mount.
    pub options: Vec<String>,
    pub new_branch: Option<NewBranch>,
    /// The pod's `fsGroup`, unless an attribute names the owner.
    pub owning_group: Option<u32>,
}

/// A branch that is created unless it exists.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct NewBranch {
    pub name: String,
    pub directory: PathBuf,
    pub snapshot: Option<String>,
    pub quota_bytes: Option<u64>,
    pub ttl_sec: Option<u64>,
}

impl Volume {
    /// `target` is the request's path, which the caller has checked.
    pub(crate) fn parse(request: &NodePublishVolumeRequest, target: PathBuf) -> CodedResult<Volume> {
        let Some(VolumeCapability { mount: Some(mount), access_mode }) = &request.volume_capability else {
            return Err(error!(InvalidInput, "the volume must be a file system").hint("set volumeMode to Filesystem"));
        };
        if !mount.mount_flags.iter().all(|flag| MOUNT_FLAGS.contains(&flag.as_str())) {
            return Err(error!(InvalidInput, "mountOptions can only have {}", MOUNT_FLAGS.join(", ")));
        }
        let mut options = mount.mount_flags.clone();
        if request.readonly || access_mode.as_ref().is_some_and(AccessMode::is_read_only) {
            options.push("ro".to_owned());
        }
        let attributes = Attributes::check(&request.volume_context)?;
        let new_branch = attributes.new_branch(&request.target_path)?;
        attributes.add_files(new_branch.as_ref(), &mut options)?;
        let owning_group = attributes.add_owner(&mount.volume_mount_group, &mut options)?;
        let pod = format!("{}/{}", attributes.of_pod("namespace"), attributes.of_pod("name"));
        Ok(Volume { id: request.volume_id.clone(), target, pod, options, new_branch, owning_group })
    }

    /// Whether an earlier call has published this very volume. Release 0.3.0 recorded no owning group.
    pub(crate) fn matches(&self, published: Volume) -> bool {
        *self == Volume { owning_group: self.owning_group, ..published }
    }

    pub(crate) fn has_directory(&self) -> bool {
        self.options.iter().any(|option| option.starts_with("subdir="))
    }
}

impl std::fmt::Display for Volume {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "the volume of pod {} ({})", printable(&self.pod), printable(&self.options.join(",")))
    }
}

/// Attributes whose names are all known.
struct Attributes<'a>(&'a BTreeMap<String, String>);

impl<'a> Attributes<'a> {
    fn check(all: &'a BTreeMap<String, String>) -> CodedResult<Attributes<'a>> {
        for (key, value) in all {
            if key.starts_with(KUBELET_PREFIX) {
                continue;
            }
            if !ATTRIBUTES.contains(&key.as_str()) {
                let error = error!(InvalidInput, "unknown volume attribute '{:.64}'", printable(key).to_string());
                return Err(error.hint(format!("the attributes are {}", ATTRIBUTES.join(", "))));
            }
            if value.is_empty() || value.len() > MAX_VALUE_BYTES {
                return Err(error!(InvalidInput, "volume attribute {key} must have 1 to {MAX_VALUE_BYTES} bytes"));
            }
        }
        Ok(Attributes(all))
    }

    fn get<T>(&self, key: &str, parse: fn(&str) -> CodedResult<T>) -> CodedResult<Option<T>> {
        let Some(value) = self.0.get(key) else { return Ok(None) };
        parse(value).map(Some).with_context(|| format!("volume attribute {key}"))
    }

    fn of_pod(&self, field: &str) -> &str {
        self.0.get(&format!("{KUBELET_PREFIX}pod.{field}")).map_or("unknown", String::as_str)
    }

    fn new_branch(&self, target: &str) -> CodedResult<Option<NewBranch>> {
        let quota_bytes = self.get("quota", size)?;
        let ttl_sec = self.get("ttl", ttl)?;
        let Some(directory) = self.get("branchOf", directory)? else {
            if quota_bytes.is_some() || ttl_sec.is_some() {
                return Err(error!(InvalidInput, "quota and ttl are for a new branch").hint("set branchOf too"));
            }
            return Ok(None);
        };
        let name = match self.get("branch", text)? {
            Some(name) => name,
            // The target has the pod's UID and the volume's name. It is the same in a repeated call and after a reboot,
            // but not for a later pod of the same name.
            None => text(&format!("{}.{:.128}.{:.12}", self.of_pod("namespace"), self.of_pod("name"), hash(target)))?,
        };
        Ok(Some(NewBranch { name, directory, snapshot: self.get("snapshot", text)?, quota_bytes, ttl_sec }))
    }

    /// Adds the options that say which files are mounted, and how.
    fn add_files(&self, new_branch: Option<&NewBranch>, options: &mut Vec<String>) -> CodedResult<()> {
        let (branch, snapshot) = match new_branch {
            Some(new) => (Some(new.name.clone()), None),
            None => (self.get("branch", text)?, self.get("snapshot", text)?),
        };
        let directory = self.get("directory", directory)?;
        match (&branch, snapshot) {
            (Some(_), Some(_)) => {
                return Err(error!(InvalidInput, "a volume is either a branch or a snapshot")
                    .hint("to branch from the snapshot, set branchOf too"));
            }
            (Some(branch), None) => options.push(format!("branch={branch}")),
            (None, Some(snapshot)) => options.push(format!("snapshot={snapshot}")),
            // A forgotten attribute must not give an agent the live files.
            (None, None) if directory.is_none() => {
                return Err(error!(InvalidInput, "the volume attributes name no files")
                    .hint("set branchOf, branch, snapshot or directory"));
            }
            (None, None) => {}
        }
        if let Some(directory) = directory {
            options.push(format!("subdir={}", directory.display()));
        }
        let can_delegate = branch.is_some() && !options.iter().any(|option| option == "ro");
        if self.get("delegate", boolean)?.unwrap_or(can_delegate) {
            if !can_delegate {
                return Err(error!(InvalidInput, "delegate is for a writable branch").hint("leave it out"));
            }
            options.push("delegate".to_owned());
        }
        Ok(())
    }

    /// Returns the owning group. The kubelet does not name the pod's user, whose id is usually that of its `fsGroup`.
    fn add_owner(&self, fs_group: &str, options: &mut Vec<String>) -> CodedResult<Option<u32>> {
        let fs_group = if fs_group.is_empty() { None } else { Some(id(fs_group).context("fsGroup")?) };
        let uid = self.get("uid", id)?.or(fs_group);
        if let Some(uid) = uid {
            options.push(format!("uid={uid}"));
        }
        if let Some(gid) = self.get("gid", id)?.or(fs_group).or(uid) {
            options.push(format!("gid={gid}"));
        }
        Ok(if self.0.contains_key("uid") { None } else { fs_group })
    }
}

/// 32 hexadecimal digits that stand for a text.
pub(crate) fn hash(text: &str) -> String {
    format!("{:.32}", hex::encode(digest(&SHA256, text.as_bytes())))
}

/// Whether a path is absolute, and has no `..`.
pub(crate) fn is_direct(path: &Path) -> bool {
    path.is_absolute() && path.components().all(|part| part != Component::ParentDir)
}

/// Accepts a value that stays one value in a list of mount options.
fn text(value: &str) -> CodedResult<String> {
    if value.contains([',', '"', '\\']) || value.contains(char::is_control) {
        return Err(error!(InvalidInput, "it cannot have commas, double quotes, backslashes or control characters"));
    }
    Ok(value.to_owned())
}

fn directory(value: &str) -> CodedResult<PathBuf> {
    let path = PathBuf::from(text(value)?);
    if !is_direct(&path) {
        return Err(error!(InvalidInput, "expected an absolute path without '..', such as /app"));
    }
    Ok(path.components().collect())
}

/// Also accepts the units of Kubernetes, such as Gi.
fn size(value: &str) -> CodedResult<u64> {
    input::size(value.strip_suffix('i').unwrap_or(value)).or_code(ErrorCode::InvalidInput)
}

/// A name would be looked up on the node, and not in the pod's image.
fn id(value: &str) -> CodedResult<u32> {
    match value.parse() {
        Ok(id) if id != u32::MAX => Ok(id),
        _ => Err(error!(InvalidInput, "expected a numeric id, such as \"1000\"")),
    }
}

fn boolean(value: &str) -> CodedResult<bool> {
    value.parse().map_err(|_| error!(InvalidInput, "expected \"true\" or \"false\""))
}
