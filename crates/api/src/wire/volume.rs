//! Volumes, and how machines mount them.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use types::volume::{Mode, Mount};
use types::{MachineId, NodeId};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

/// Volume of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, derive_more::Display)]
#[serde(deny_unknown_fields)]
#[display("{name}:{path}:{}", Mode::from(*mode))]
pub struct VolumeMount {
    /// Name of the volume.
    pub name: String,
    /// Absolute path at which the volume is mounted; at most 255 bytes. It is created if necessary.
    pub path: String,
    /// The access mode; `rw` by default.
    #[serde(default)]
    pub mode: VolumeMode,
}

/// The access mode of a volume: `rw`, `ro` or `cow`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumeMode {
    /// They change the volume. It has one such writer at a time, whose branches and snapshots get it as `cow`.
    #[default]
    Rw,
    /// They fail.
    Ro,
    /// They belong to the machine, and fork with it.
    Cow,
}

/// Request to mount volumes in a running machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachVolumesRequest {
    /// The volumes. One that the machine already has at the same path and in the same mode is left as it is.
    pub volumes: Vec<VolumeMount>,
    /// Whether an empty volume that is not `ro` first gets the files, owner and mode of the directory that it covers.
    #[serde(default)]
    pub fill: bool,
}

/// Request to unmount volumes in a running machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DetachVolumesRequest {
    /// Mount points of the volumes. Without any, all volumes are detached.
    #[serde(default)]
    pub paths: Vec<String>,
}

/// Query for creating a volume.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct CreateVolumeQuery {
    /// Size in bytes: a multiple of 2 MiB, from 16 MiB to 256 GiB. By default twice what the files need, and at least 10 GiB.
    pub size_bytes: Option<u64>,
}

/// Volume: a file system in the cluster's store.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// Name of the volume, with its tenant unless that is the default one.
    pub name: String,
    /// ID that distinguishes the volume from earlier ones of the same name.
    #[schema(value_type = String, format = "uuid")]
    pub id: Uuid,
    /// Size of the file system, in bytes.
    pub size_bytes: u64,
    /// Size of its data before sharing and compression, in bytes.
    pub data_bytes: u64,
    /// Time of creation, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Names of the nodes that store a copy of the current content, except those that are lost.
    pub copies: Vec<String>,
    /// The machine that writes to it, if any.
    pub writer: Option<VolumeWriter>,
}

/// Machine that writes to a volume.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct VolumeWriter {
    /// ID of the machine.
    #[schema(value_type = String, format = "uuid")]
    pub machine: MachineId,
    /// ID of its node. For a paused machine, the node that has last held the volume for it.
    #[schema(value_type = String, format = "uuid")]
    pub node: NodeId,
    /// Whether the machine is paused. It keeps the volume until it is killed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
}

/// List of volumes.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct VolumesAnswer {
    /// Volumes, sorted by name.
    pub volumes: Vec<Volume>,
}

impl From<VolumeMode> for Mode {
    fn from(mode: VolumeMode) -> Self {
        match mode {
            VolumeMode::Rw => Self::Persistent,
            VolumeMode::Ro => Self::ReadOnly,
            VolumeMode::Cow => Self::CopyOnWrite,
        }
    }
}

impl From<Mode> for VolumeMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Persistent => Self::Rw,
            Mode::ReadOnly => Self::Ro,
            Mode::CopyOnWrite => Self::Cow,
        }
    }
}

impl From<&Mount> for VolumeMount {
    fn from(mount: &Mount) -> Self {
        Self { name: mount.name.to_string(), path: mount.path.clone(), mode: mount.mode.into() }
    }
}

impl VolumeMount {
    /// Whether the machine's writes change the volume.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        self.mode == VolumeMode::Rw
    }
}

/// Parses `NAME:/PATH[:MODE]`.
impl FromStr for VolumeMount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, path, mode) = match text.split(':').collect::<Vec<_>>()[..] {
            [name, path] | [name, path, "rw"] => (name, path, VolumeMode::Rw),
            [name, path, "ro"] => (name, path, VolumeMode::Ro),
            [name, path, "cow"] => (name, path, VolumeMode::Cow),
            _ => return Err("write NAME:/PATH, NAME:/PATH:ro or NAME:/PATH:cow".to_owned()),
        };
        if name.starts_with(['/', '.', '~']) {
            return Err(
                "a host directory cannot be mounted; copy it to a volume: farfork volume create NAME --from DIR".to_owned()
            );
        }
        Ok(Self { name: name.to_owned(), path: path.to_owned(), mode })
    }
}
