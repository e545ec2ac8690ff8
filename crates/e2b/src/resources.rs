//! Checks the CPUs, memory and disk space that a build requests. A build cannot resize its base template, so each requested
//! value is treated as a minimum.

use serde::Deserialize;

use crate::Refusal;

/// The CPU count and memory size that older SDKs send when the user has not specified any.
const DEFAULT_CPUS: u64 = 2;
const DEFAULT_MEMORY_MB: u64 = 1024;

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
    /// Checks the requested CPUs and memory against those of the base template. Requesting more is an error, unless the value
    /// is an older SDK's default, which only produces a warning.
    pub(crate) fn check(&self, cpus: u64, memory_mb: u64) -> Result<Vec<String>, Refusal> {
        let has_both = self.cpus.is_some() && self.memory_mb.is_some();
        let options = [
            ("cpuCount", self.cpus, cpus, Some(DEFAULT_CPUS)),
            ("memoryMB", self.memory_mb, memory_mb, has_both.then_some(DEFAULT_MEMORY_MB)),
            ("maxCpuCount", self.max_cpus, cpus, None),
            ("maxMemoryMB", self.max_memory_mb, memory_mb, None),
        ];
        let mut warnings = Vec::new();
        for (name, requested, actual, default) in options {
            let Some(requested) = requested.filter(|requested| *requested > actual) else { continue };
            if Some(requested) != default {
                return Err(Refusal::unsupported(format!(
                    "builds larger than their base: {name} is {requested}, and the base has {actual}; leave it out. Guests have one CPU; \
                     for more memory start from a template made with `farfork template build --memory`"
                )));
            }
            warnings.push(format!("warning: {name} is {requested}, the default of older SDKs, but the template gets {actual}"));
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(request: &str) -> Option<usize> {
        serde_json::from_str::<Resources>(request).unwrap().check(1, 512).ok().map(|warnings| warnings.len())
    }

    #[test]
    fn sizes_above_the_base_are_refused_unless_they_are_sdk_defaults() {
        assert_eq!(warnings("{}"), Some(0));
        assert_eq!(warnings(r#"{"cpuCount":1,"memoryMB":256,"maxMemoryMB":512}"#), Some(0));
        assert_eq!(warnings(r#"{"cpuCount":2,"memoryMB":1024}"#), Some(2));
        assert_eq!(warnings(r#"{"cpuCount":2}"#), Some(1));
        for request in [
            r#"{"memoryMB":1024}"#,
            r#"{"cpuCount":4,"memoryMB":512}"#,
            r#"{"cpuCount":2,"memoryMB":768}"#,
            r#"{"maxCpuCount":2}"#,
            r#"{"maxMemoryMB":1024}"#,
        ] {
            assert_eq!(warnings(request), None, "{request}");
        }
    }
}
