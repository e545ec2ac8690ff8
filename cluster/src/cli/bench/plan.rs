//! How many samples `farfork bench` takes, and the plan that it prints before the run.

use std::time::Duration;

use super::setup::Setup;

/// Sample counts and time budgets. A measurement takes fewer samples if its budget runs out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scale {
    /// Maximum number of other nodes to measure. It does not apply if the user names the nodes with `--on`.
    pub(super) others: usize,
    /// Number of single forks on each node.
    pub(super) rounds: usize,
    pub(super) rounds_budget: Duration,
    /// Number of cold forks per node, in which the node starts without any of the image.
    pub(super) firsts: usize,
    pub(super) firsts_budget: Duration,
    /// Number of batches. `crowd` is their size.
    pub(super) crowds: usize,
    pub(super) crowds_budget: Duration,
    pub(super) crowd: u64,
    pub(super) programs: usize,
    pub(super) programs_budget: Duration,
    pub(super) jobs: usize,
    pub(super) jobs_budget: Duration,
    pub(super) tasks: u32,
    /// Time after which a job's tasks are killed.
    pub(super) job_deadline: Duration,
}

impl Scale {
    pub(super) const FULL: Self = Self {
        others: 4,
        rounds: 200,
        rounds_budget: Duration::from_secs(60),
        firsts: 10,
        firsts_budget: Duration::from_secs(25),
        crowds: 5,
        crowds_budget: Duration::from_secs(30),
        crowd: 100,
        programs: 50,
        programs_budget: Duration::from_secs(30),
        jobs: 3,
        jobs_budget: Duration::from_secs(40),
        tasks: 100,
        job_deadline: Duration::from_secs(150),
    };
    pub(super) const QUICK: Self = Self {
        others: 2,
        rounds: 30,
        rounds_budget: Duration::from_secs(10),
        firsts: 3,
        firsts_budget: Duration::from_secs(8),
        crowds: 2,
        crowds_budget: Duration::from_secs(8),
        crowd: 100,
        programs: 10,
        programs_budget: Duration::from_secs(8),
        jobs: 1,
        jobs_budget: Duration::from_secs(10),
        tasks: 20,
        job_deadline: Duration::from_secs(60),
    };

    /// Returns the planned maximum duration of the run.
    fn budget(&self, setup: &Setup) -> Duration {
        let firsts = setup.others.iter().filter(|host| !host.has_template).count();
        let of_nodes = self.firsts_budget * u32::try_from(firsts).unwrap_or(u32::MAX);
        let of_guests = if setup.template.is_some() { self.programs_budget * 2 + self.jobs_budget } else { Duration::ZERO };
        self.rounds_budget + of_nodes + self.crowds_budget + of_guests
    }
}

/// Returns a human-readable description of what the run will measure.
pub(super) fn describe(setup: &Setup, scale: &Scale) -> String {
    let Setup { here, others, spared, template, .. } = setup;
    let forked =
        template.as_ref().map_or_else(|| "the built-in probe guest (64 MiB)".to_owned(), |name| format!("template {name}"));
    let mut text = format!("measures forks of {forked} on {}", here.describe());
    for other in others {
        text.push_str(&format!(", on {}", other.describe()));
    }
    if *spared > 0 {
        text.push_str(&format!("; {spared} more nodes are skipped: choose nodes with --on"));
    }
    let machines = setup.room(scale.crowd);
    text.push_str(&format!("\nwith up to {machines} machines at a time"));
    if template.is_some() {
        text.push_str(&format!(", programs in one of them, and jobs of up to {} tasks", scale.tasks));
    }
    let seconds = scale.budget(setup).as_secs();
    let time = if seconds < 120 { format!("{seconds} s") } else { format!("{} minutes", seconds.div_ceil(60)) };
    text.push_str(&format!("\ntakes about {time} at most, and {} of memory; ", setup.memory(machines)));
    text.push_str("removes everything that it creates, also after Ctrl-C\n\n");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_names_nodes_time_and_memory() {
        let setup = Setup::sample(4);
        let text = describe(&setup, &Scale::FULL);
        for expected in
            ["on node-0 (farfork 1.2.3, KVM), on node-1", "up to 100 machines", "about 4 minutes at most", "400 MiB"]
        {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let full = Setup { template: Some("python".to_owned()), ..setup };
        assert!(Scale::FULL.budget(&full) < Duration::from_mins(10));
        assert!(Scale::QUICK.budget(&Setup::sample(2)) < Duration::from_mins(1));
    }

    #[test]
    fn machines_get_half_of_the_room() {
        let mut setup = Setup::sample(0);
        assert_eq!(setup.room(100), 100);
        setup.each_bytes = Some(64 << 20);
        assert_eq!(setup.room(100), 8, "of 1 GiB");
        setup.each_bytes = None;
        assert_eq!(setup.room(100), 100, "the size of a machine is unknown");
    }
}
