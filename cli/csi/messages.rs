//! The fields that the driver uses of the messages in `csi.v1` and the kubelet's `pluginregistration`.

use std::collections::BTreeMap;

use prost::Message;

#[derive(Message)]
pub(crate) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

#[derive(Message)]
pub(crate) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

#[derive(Message)]
pub(crate) struct GetPluginInfoResponse {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub vendor_version: String,
}

#[derive(Message)]
pub(crate) struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub node_id: String,
}

#[derive(Message)]
pub(crate) struct NodeGetCapabilitiesResponse {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<NodeServiceCapability>,
}

#[derive(Message)]
pub(crate) struct NodeServiceCapability {
    #[prost(message, optional, tag = "1")]
    pub rpc: Option<Rpc>,
}

#[derive(Message)]
pub(crate) struct Rpc {
    #[prost(int32, tag = "1")]
    pub kind: i32,
}

impl Rpc {
    /// The kubelet leaves `fsGroup` to the driver.
    pub(crate) const VOLUME_MOUNT_GROUP: Rpc = Rpc { kind: 6 };
}

/// It has no `Debug` form, which would show the token.
#[derive(Message)]
#[prost(skip_debug)]
pub(crate) struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

#[derive(Message)]
pub(crate) struct VolumeCapability {
    /// A block volume has none.
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<AccessMode>,
}

#[derive(Message)]
pub(crate) struct MountVolume {
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
    /// The pod's `fsGroup`, or empty.
    #[prost(string, tag = "3")]
    pub volume_mount_group: String,
}

#[derive(Message)]
pub(crate) struct AccessMode {
    #[prost(int32, tag = "1")]
    pub mode: i32,
}

impl AccessMode {
    const SINGLE_NODE_READER_ONLY: i32 = 2;
    const MULTI_NODE_READER_ONLY: i32 = 3;

    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.mode, Self::SINGLE_NODE_READER_ONLY | Self::MULTI_NODE_READER_ONLY)
    }
}

#[derive(Message)]
pub(crate) struct NodeUnpublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub target_path: String,
}
