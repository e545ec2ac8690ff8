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

    /// Returns whether the memory size may be an older SDK's default rather than the user's choice.
    pub(crate) fn is_memory_a_default(&self) -> bool {
        (self.cpus, self.memory_mb) == DEFAULTS && self.max_memory_mb.is_none()
    }

    /// Returns the line for the build log if the build requests more CPUs than guests have.
    pub(crate) fn cpu_warning(&self) -> Option<String> {
        let cpus = self.cpus.max(self.max_cpus).filter(|cpus| *cpus > 1)?;
        Some(format!("warning: the build requests {cpus} CPUs, but the template gets 1"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_rounded_up_and_more_cpus_only_warn() {
        let of = |request: &str| {
            let resources: Resources = serde_json::from_str(request).unwrap();
            (
                resources.memory_bytes().map(|bytes| bytes >> 20),
                resources.is_memory_a_default(),
                resources.cpu_warning().is_some(),
            )
        };
        assert_eq!(of("{}"), (None, false, false));
        assert_eq!(of(r#"{"cpuCount":1,"memoryMB":256,"maxMemoryMB":511}"#), (Some(512), false, false));
        assert_eq!(of(r#"{"cpuCount":2,"memoryMB":1024}"#), (Some(1024), true, true));
        assert_eq!(of(r#"{"maxCpuCount":4,"memoryMB":1024}"#), (Some(1024), false, true));
    }
}
