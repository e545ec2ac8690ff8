//! An image as it is sent to a worker, along with the descriptors of its layers.

use serde::{Deserialize, Serialize};
use types::{ExtentMap, GuestAddress, MemorySize};

use crate::class::{Class, CpuModel, Devices, VcpuCountError};

/// Description of an image that a worker needs to fork it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WireImage {
    /// The machine class that a shell (a pre-built VM) must have to become a child of this image.
    pub class: WireClass,
    /// The machine state, encoded.
    #[serde(with = "serde_bytes")]
    pub state: Vec<u8>,
    /// Guest address of the page from which a child reads its machine ID.
    pub identity_page: Option<GuestAddress>,
    /// The extent map and the number of layers of each region.
    pub regions: Vec<(ExtentMap, u16)>,
}

/// A [`Class`], as sent to a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireClass {
    memory: MemorySize,
    vcpu_count: u8,
    devices: Devices,
    cpu: CpuModel,
}

impl From<Class> for WireClass {
    fn from(class: Class) -> Self {
        Self { memory: class.memory(), vcpu_count: class.vcpu_count(), devices: class.devices(), cpu: class.cpu() }
    }
}

impl TryFrom<WireClass> for Class {
    type Error = VcpuCountError;

    fn try_from(wire: WireClass) -> Result<Self, Self::Error> {
        Ok(Self::with_devices(wire.memory, wire.vcpu_count, wire.devices)?.with_cpu(wire.cpu))
    }
}
