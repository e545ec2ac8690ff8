//! The CPUs, memory and disk space that a build requests.

use serde::Deserialize;

/// The CPU count and memory size that older SDKs send when the user has not specified any.
const DEFAULTS: (Option<u64>, Option<u64>) = (Some(2), Some(1024));

#[derive(Deserialize)]
pub(crate) struct Resources {
    #[serde(rename = "cpuCount")]
    cpus: Option<u64>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u64>,
    #[serde(rename = "maxCpuCount")]
    max_cpus: Option<u64>,
    #[serde(rename = "maxMemoryMB")]
    max_memory_mb: Option<u64>,
    /// Minimum free disk space in MB after the last build step.
    #[serde(rename = "minFreeDiskMb")]
    pub(crate) free_disk_mb: Option<u64>,
}

impl Resources {
    /// Returns the RAM that the template needs in bytes, rounded up to a size that machines can have.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        self.memory_mb.max(self.max_memory_mb).map(|mib| mib.div_ceil(2).saturating_mul(2 << 20))
    }

    pub(crate) fn vcpus(&self) -> Option<u64> {
        self.cpus.max(self.max_cpus)
    }

    /// Returns whether the sizes may be an older SDK's defaults rather than the user's choice.
    pub(crate) fn is_default(&self) -> bool {
        (self.cpus, self.memory_mb) == DEFAULTS && self.max_memory_mb.is_none() && self.max_cpus.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_rounded_up_and_defaults_are_recognized() {
        let of = |request: &str| {
            let resources: Resources = serde_json::from_str(request).unwrap();
            (resources.memory_bytes().map(|bytes| bytes >> 20), resources.vcpus(), resources.is_default())
        };
        assert_eq!(of("{}"), (None, None, false));
        assert_eq!(of(r#"{"cpuCount":1,"memoryMB":256,"maxMemoryMB":511}"#), (Some(512), Some(1), false));
        assert_eq!(of(r#"{"cpuCount":2,"memoryMB":1024}"#), (Some(1024), Some(2), true));
        assert_eq!(of(r#"{"maxCpuCount":4,"memoryMB":1024}"#), (Some(1024), Some(4), false));
    }
}
