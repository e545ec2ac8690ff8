//! The `--cpu` flag.

use ::node::CpuChoice;
use clap::Args;

/// Choice of CPU back end, shared by `farfork node` and `farfork doctor`.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct CpuArguments {
    /// CPU back end that runs the machines
    #[arg(long, env = "FARFORK_CPU", value_name = "CPU", value_enum, default_value_t)]
    pub cpu: CpuChoice,
}
