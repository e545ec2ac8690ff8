//! Builds the API request from a job's [`Spec`], reading the input files and the files to upload.

use std::time::Duration;

use uuid::Uuid;

use super::error::JobError;
use super::spec::{InputsFrom, Spec};
use super::{checks, inputs, pack};
use crate::cli::error::CliError;
use api::wire::{Egress, JobRequest};

impl Spec {
    /// Builds the request, including the contents of all input and uploaded files. The request always has an idempotency key,
    /// so it can be retried. Notes and warnings go to standard error.
    ///
    /// # Errors
    /// Fails if a required setting is missing, a file cannot be read, or an input is invalid.
    pub fn request(self) -> Result<JobRequest, CliError> {
        let missing = |field, why: &str| JobError::Field { field, why: why.to_owned() };
        let template = self.template.ok_or_else(|| missing("template", "no template is given"))?;
        let work = self.work.ok_or_else(|| missing("command", "no work is given: add a command after --, or --eval CODE"))?;
        let from = self
            .inputs
            .ok_or_else(|| missing("inputs", "no tasks are given: add -n, --inputs, --input, --range, --jsonl or --csv"))?;
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let network = self.network.unwrap_or(false);
        let egress = Egress::of_lists(self.allow, self.deny);
        if egress.is_some() && !network {
            return Err(missing("network", "--allow and --deny need --network").into());
        }
        let is_json = matches!(from, InputsFrom::Range(_) | InputsFrom::Json(_) | InputsFrom::Csv(_));
        let (inputs, origin) = inputs::load(from)?;
        let mut request = JobRequest {
            template,
            inputs,
            work,
            key: Some(self.key.unwrap_or_else(|| Uuid::now_v7().to_string())),
            name: self.name,
            env: self.env,
            workdir: self.workdir,
            user: self.user,
            files: pack::pack(&self.files)?,
            outputs: self.keep,
            output_limit_bytes: self.output_limit_bytes,
            memory_bytes: self.memory_bytes,
            cpu_millis: self.cpu_millis,
            spread: self.spread.unwrap_or_default(),
            labels: self.labels,
            replicas: self.replicas.unwrap_or(1),
            retries: self.retries.unwrap_or(2),
            deadline_ms: self.deadline.map(millis),
            task_deadline_ms: self.task_deadline.map(millis),
            max_parallel: self.max_parallel,
            placeholders: self.placeholders.unwrap_or(true),
            json_inputs: false,
            network,
            egress,
            task_numbers: Vec::new(),
            rate_limits: self.rate_limits,
            volumes: self.volumes,
        };
        request.json_inputs = is_json && checks::may_read_input(&request);
        checks::check(&request, &origin)?;
        for warning in checks::warnings(&request) {
            stderr_line!("warning: {warning}");
        }
        Ok(request)
    }
}
