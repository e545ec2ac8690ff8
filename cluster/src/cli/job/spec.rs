//! Settings of a job, from flags and from a job file.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use super::error::JobError;
use api::wire::{JobSpread, RateLimits, VolumeMount, Work};

/// Settings of a job. Unset fields get their defaults when the request is built.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Spec {
    /// The template's name.
    pub template: Option<String>,
    /// The tasks' inputs.
    pub inputs: Option<InputsFrom>,
    /// The command or code that each task runs. The node fills in its placeholders.
    pub work: Option<Work>,
    /// Idempotency key.
    pub key: Option<String>,
    /// Display name of the job.
    pub name: Option<String>,
    /// Variables that are added to the environment of each program.
    pub env: BTreeMap<String, String>,
    /// The directory in which the program starts.
    pub workdir: Option<String>,
    /// User that runs the program.
    pub user: Option<String>,
    /// Files to upload into each child.
    pub files: Vec<SentFile>,
    /// Paths of the files and directories to save from each task's machine when the task ends.
    pub keep: Vec<String>,
    /// Maximum size of a task's output and, separately, of its kept files, in bytes.
    pub output_limit_bytes: Option<u64>,
    /// Maximum private memory of each child, in bytes.
    pub memory_bytes: Option<u64>,
    /// CPU time reserved for each child, in thousandths of a CPU.
    pub cpu_millis: Option<u64>,
    /// Whether tasks are spread over many nodes or packed onto few.
    pub spread: Option<JobSpread>,
    /// Labels that the nodes must have.
    pub labels: BTreeMap<String, String>,
    /// Number of nodes that hold the template's image.
    pub replicas: Option<u8>,
    /// Maximum number of times that a task is retried after an infrastructure failure.
    pub retries: Option<u32>,
    /// Timeout for the whole job.
    pub deadline: Option<Duration>,
    /// Timeout for each attempt of a task.
    pub task_deadline: Option<Duration>,
    /// Maximum number of tasks that are assigned to nodes at the same time.
    pub max_parallel: Option<u32>,
    /// Whether placeholders such as `{input}` and `{index}` are replaced in the command, code and environment.
    pub placeholders: Option<bool>,
    /// Whether each child is connected to the guest network.
    pub network: Option<bool>,
    /// Addresses, ranges and names that children may reach.
    pub allow: Vec<String>,
    /// Addresses and ranges that children may not reach.
    pub deny: Vec<String>,
    /// Volumes that each child mounts.
    pub volumes: Vec<VolumeMount>,
    /// Limits on each child's CPU time, disk and network.
    pub rate_limits: RateLimits,
}

/// Source of a job's inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InputsFrom {
    /// This many tasks, without inputs.
    Count(u32),
    /// One task per string.
    List(Vec<String>),
    /// One task per number.
    Range(Range<i64>),
    /// The lines of a file; `-` is standard input.
    Lines(PathBuf),
    /// The lines of a file, each of which is JSON.
    Json(PathBuf),
    /// The rows of a table (CSV), whose first row names the columns.
    Csv(PathBuf),
}

/// A file or directory to upload into each child.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentFile {
    /// Path on this host.
    pub source: PathBuf,
    /// Path in the child. If it ends with `/`, it is the directory that the file is copied into.
    pub target: String,
}

impl SentFile {
    /// Parses `LOCAL:GUEST`.
    pub(in crate::cli) fn parse(text: &str) -> Result<Self, String> {
        // Split at the last `:/`: a local path may contain a colon, and a guest path begins with a slash.
        let at = text.rfind(":/").filter(|at| *at > 0).ok_or_else(|| format!("{text:?} does not have the form PATH:/PATH"))?;
        Ok(Self { source: text[..at].into(), target: super::limits::guest_path(&text[at + 1..])? })
    }
}

/// Returns a setting's value from the job file or from the command-line flag. If both are set, they must be equal.
fn either<T: PartialEq>(file: Option<T>, flag: Option<T>, field: &str, flag_name: &'static str) -> Result<Option<T>, JobError> {
    match (file, flag) {
        (Some(file), Some(flag)) if file != flag => Err(JobError::Contradiction { field: field.to_owned(), flag: flag_name }),
        (file, flag) => Ok(file.or(flag)),
    }
}

/// Merges a map from the job file with one from the flags. A key that is in both must have the same value in both.
fn both(
    mut file: BTreeMap<String, String>,
    flags: BTreeMap<String, String>,
    field: &str,
    flag_name: &'static str,
) -> Result<BTreeMap<String, String>, JobError> {
    for (name, value) in flags {
        let field = format!("{field}.{name}");
        let value = either(file.remove(&name), Some(value), &field, flag_name)?;
        file.extend(value.map(|value| (name, value)));
    }
    Ok(file)
}

fn both_rates(file: RateLimits, flags: RateLimits) -> Result<RateLimits, JobError> {
    let merge = |of: fn(RateLimits) -> Option<u64>, field: &str, flag: &'static str| either(of(file), of(flags), field, flag);
    Ok(RateLimits {
        cpu_millis: merge(|limits| limits.cpu_millis, "cpu_limit", "--cpu-limit")?,
        disk_bytes_per_second: merge(|limits| limits.disk_bytes_per_second, "disk_rate", "--disk-rate")?,
        network_bytes_per_second: merge(|limits| limits.network_bytes_per_second, "network_rate", "--network-rate")?,
    })
}

impl Spec {
    /// Merges the settings from flags into those of a job file.
    ///
    /// # Errors
    /// [`JobError::Contradiction`] if both set a field to different values.
    pub fn and(self, flags: Self) -> Result<Self, JobError> {
        Ok(Self {
            template: either(self.template, flags.template, "template", "TEMPLATE")?,
            inputs: either(self.inputs, flags.inputs, "inputs", "one of -n, --inputs, --input, --range, --jsonl and --csv")?,
            work: either(self.work, flags.work, "command or eval", "the command or --eval")?,
            key: either(self.key, flags.key, "key", "--key")?,
            name: either(self.name, flags.name, "name", "--name")?,
            env: both(self.env, flags.env, "env", "--env")?,
            workdir: either(self.workdir, flags.workdir, "workdir", "--workdir")?,
            user: either(self.user, flags.user, "user", "--user")?,
            files: [self.files, flags.files].concat(),
            keep: [self.keep, flags.keep].concat(),
            output_limit_bytes: either(self.output_limit_bytes, flags.output_limit_bytes, "output_limit", "--output-limit")?,
            memory_bytes: either(self.memory_bytes, flags.memory_bytes, "memory", "--memory-limit")?,
            cpu_millis: either(self.cpu_millis, flags.cpu_millis, "cpus", "--cpus")?,
            spread: either(self.spread, flags.spread, "spread", "--pack")?,
            labels: both(self.labels, flags.labels, "labels", "--node-label")?,
            replicas: either(self.replicas, flags.replicas, "replicas", "--replicas")?,
            retries: either(self.retries, flags.retries, "retries", "--retries")?,
            deadline: either(self.deadline, flags.deadline, "deadline", "--deadline")?,
            task_deadline: either(self.task_deadline, flags.task_deadline, "task_deadline", "--task-deadline")?,
            max_parallel: either(self.max_parallel, flags.max_parallel, "max_parallel", "--max-parallel")?,
            placeholders: either(self.placeholders, flags.placeholders, "placeholders", "--no-placeholders")?,
            network: either(self.network, flags.network, "network", "--network")?,
            allow: [self.allow, flags.allow].concat(),
            deny: [self.deny, flags.deny].concat(),
            volumes: [self.volumes, flags.volumes].concat(),
            rate_limits: both_rates(self.rate_limits, flags.rate_limits)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::error::CommandError;

    fn whole() -> Spec {
        let work = Some(Work::Exec(vec!["echo".to_owned(), "{index}".to_owned()]));
        let template = Some("python".to_owned());
        Spec { template, work, inputs: Some(InputsFrom::Count(3)), ..Spec::default() }
    }

    #[test]
    fn placeholders_are_sent_unexpanded() {
        let env = BTreeMap::from([("SEED".to_owned(), "{index}".to_owned())]);
        let request = Spec { env, ..whole() }.request().unwrap();
        assert_eq!(request.work, Work::Exec(vec!["echo".to_owned(), "{index}".to_owned()]));
        assert_eq!(request.env["SEED"], "{index}");
    }

    #[test]
    fn request_always_has_a_key() {
        let (one, other) = (whole().request().unwrap(), whole().request().unwrap());
        assert!(one.key.is_some() && one.key != other.key);
        let given = Spec { key: Some("mine".to_owned()), ..whole() }.request().unwrap();
        assert_eq!(given.key.as_deref(), Some("mine"));
    }

    #[test]
    fn missing_settings_are_usage_errors() {
        for (spec, what) in [
            (Spec { template: None, ..whole() }, "template"),
            (Spec { work: None, ..whole() }, "command"),
            (Spec { inputs: None, ..whole() }, "inputs"),
        ] {
            let error = spec.request().unwrap_err();
            assert!(error.to_string().starts_with(what), "{error}");
            assert_eq!(error.code(), types::ExitCode::Usage);
        }
    }

    #[test]
    fn flags_add_to_a_job_file_and_may_not_contradict_it() {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        let file = Spec { retries: Some(1), env: map(&[("A", "1")]), ..whole() };
        let flags = Spec { retries: Some(1), replicas: Some(2), env: map(&[("A", "1"), ("B", "2")]), ..Spec::default() };
        let merged = file.clone().and(flags).unwrap();
        assert_eq!((merged.retries, merged.replicas, merged.env), (Some(1), Some(2), map(&[("A", "1"), ("B", "2")])));
        for (flags, flag) in [
            (Spec { retries: Some(2), ..Spec::default() }, "--retries"),
            (Spec { env: map(&[("A", "2")]), ..Spec::default() }, "--env"),
            (Spec { inputs: Some(InputsFrom::Count(4)), ..Spec::default() }, "-n"),
            (Spec { work: Some(Work::Eval("1".to_owned())), ..Spec::default() }, "--eval"),
        ] {
            let error = file.clone().and(flags).unwrap_err();
            assert!(matches!(error, JobError::Contradiction { .. }) && error.to_string().contains(flag), "{error}");
            assert_eq!(error.exit_code(), types::ExitCode::Usage);
        }
    }

    #[test]
    fn upload_is_parsed_as_local_and_guest_path() {
        let parsed = SentFile::parse("a:b/c:/srv/x").unwrap();
        assert_eq!(parsed, SentFile { source: "a:b/c".into(), target: "/srv/x".to_owned() });
        for bad in ["a", "a:b", ":/x", "a:/../x"] {
            assert!(SentFile::parse(bad).is_err(), "{bad}");
        }
    }
}
