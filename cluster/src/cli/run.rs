//! `farfork run`.

mod one;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::builds::{Sizes, Verbosity};
use super::error::CliError;
use super::job::attach::{self, Outputs};
use super::job::display::tasks_in_words;
use super::job::file;
use super::job::follow::{Timeouts, submit};
use super::job::limits;
use super::job::or_interrupted;
use super::job::per_template::{self, Run};
use super::job::spec::{InputsFrom, SentFile, Spec};
use super::{Context, INTERRUPTED};
use api::client::Parsed;
use api::wire::{JobAnswer, JobRequest, JobSpread, Work};
pub(crate) use one::run as run_one;

/// Run a job of many tasks, each in its own machine; or with -it, --rm or -d, one machine
///
/// With -i, -t or --rm, it starts one machine and runs the program in it, like `docker run`; so does -d without tasks. Name a
/// template or a container image, such as alpine. Without a program, -it opens a shell. The machine keeps running after the
/// program has exited, unless --rm is given.
///
/// Otherwise it submits a job. Each task runs in a machine forked from the template on any node with capacity. Results go to standard output as tasks
/// finish, one JSON object per line; progress goes to standard error.
///
/// A command gets its input, unchanged, in the variable FARFORK_INPUT and in the file that FARFORK_INPUT_FILE names, and its
/// task's number in FARFORK_TASK. Code of --eval gets them in INPUT and INDEX. Placeholders are replaced as text in the
/// command, in --eval and in the values of --env: {index} by the task's number, {input} by its input, and {input.NAME} by a
/// field of it. {literal:index} becomes {index}.
///
/// The template may be a container image, docker://IMAGE, which the cluster pulls and boots once. With placeholders, each task has
/// its own template or image: the tasks of each become a job, and an image that cannot be built fails only its own tasks.
///
/// After Ctrl-C the job keeps running; `farfork job attach` follows it again. The exit code is 0 if all tasks succeeded, and 5
/// otherwise. A job file can be given instead of a template (docs/guide/jobs.md).
#[derive(Debug, Args)]
#[command(
    override_usage = "farfork run [OPTIONS] <TEMPLATE|FILE.toml> [--] [PROGRAM]...",
    after_help = "\
Examples:
  farfork run -it --rm alpine sh
  farfork run -d --name web -p 8080:80 nginx:alpine
  farfork run base -n 300 -- sh -c 'echo task $FARFORK_TASK'
  seq 1 9 | farfork run base --inputs - -- sh -c 'echo \"got $FARFORK_INPUT\"'
  farfork run py --jsonl tasks.jsonl --eval 'solve(INPUT)' > results.jsonl
  farfork run py --csv cities.csv --eval 'INPUT[\"city\"].upper()'
  farfork run py --jsonl tasks.jsonl --file grade.py:/srv/ --network --allow pypi.org -- python3 /srv/grade.py
  farfork run py --range 0..300 --file ./task.py:/srv/ --keep /srv/out --files ./out -- python3 /srv/task.py
  farfork run docker://python:3.13 -n 10 -- python3 -V
  farfork run --jsonl tasks.jsonl --template 'docker://{input.image}' -- ./test.sh
  farfork run job.toml --detach"
)]
#[command(group(ArgGroup::new("tasks").args(["count", "inputs", "input", "range", "jsonl", "csv"])))]
pub struct Arguments {
    /// The template to fork, docker://IMAGE, or a job file, whose name ends with .toml
    #[arg(value_name = "TEMPLATE|FILE.toml", required_unless_present = "template")]
    source: Option<String>,
    /// The template or docker://IMAGE; it may have placeholders
    #[arg(long, value_name = "TEMPLATE", value_parser = limits::template)]
    template: Option<String>,
    /// RAM of each machine; the template's disk is booted once with that size [default: the template's; 1GiB for an image]
    #[arg(long, value_name = "SIZE", value_parser = super::size::parse)]
    ram: Option<u64>,
    /// Virtual CPUs of each machine; the template's disk is booted once with that many [default: the template's; 1 for an image]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=32))]
    vcpus: Option<u64>,
    /// Disk size of each machine [default: the template's; 20GiB for an image]
    #[arg(long, value_name = "SIZE", value_parser = super::template::disk_size)]
    disk: Option<u64>,
    /// Run this many tasks, without inputs
    #[arg(short = 'n', long, value_name = "N", value_parser = |text: &str| limits::whole(text, limits::count))]
    count: Option<u32>,
    /// One task for each line of a file; `-` is standard input
    #[arg(long, value_name = "FILE")]
    inputs: Option<PathBuf>,
    /// One task with this input; may be repeated
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    input: Vec<String>,
    /// One task for each number from A up to, but not including, B
    #[arg(long, value_name = "A..B", allow_hyphen_values = true, value_parser = limits::range)]
    range: Option<std::ops::Range<i64>>,
    /// One task for each line of a file with a JSON value on each line; `-` is standard input
    #[arg(long, value_name = "FILE")]
    jsonl: Option<PathBuf>,
    /// One task for each row of a CSV file; the first row names the columns, and each input is a JSON object
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Evaluate this code in the template's warm main process, instead of running a command
    #[arg(long, value_name = "CODE", conflicts_with = "program")]
    eval: Option<String>,
    /// Pass the command, the code and the variables unchanged, without replacing {index}, {input} and {input.NAME}
    #[arg(long)]
    no_placeholders: bool,
    /// Display name of the job, or name of the one machine
    #[arg(long, value_parser = limits::name)]
    name: Option<String>,
    /// Idempotency key: submitting again with the same key returns the same job [default: random]
    #[arg(long, value_parser = limits::key)]
    key: Option<String>,
    /// Set an environment variable for each task; may be repeated
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = limits::pair)]
    env: Vec<(String, String)>,
    /// Working directory of the command
    #[arg(short = 'w', long, value_name = "PATH")]
    workdir: Option<String>,
    /// User and group that the command runs as
    #[arg(short, long, value_name = "NAME|UID[:GROUP]")]
    user: Option<String>,
    /// Copy a file or directory into each machine: GUEST is its path there, or the directory to copy it into if it ends with `/`. May be repeated
    #[arg(long, value_name = "LOCAL:GUEST", value_parser = SentFile::parse)]
    file: Vec<SentFile>,
    /// Keep this file or directory of each machine when its task has finished; may be repeated
    #[arg(long, value_name = "PATH", value_parser = limits::guest_path)]
    keep: Vec<String>,
    /// Maximum size of each task's output and, separately, of its kept files; at most 16MiB [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = limits::output_limit)]
    output_limit: Option<u64>,
    /// Maximum private memory of each machine, which is reserved for it [default: no limit, and the template's estimated need is reserved]
    #[arg(long = "memory-limit", value_name = "SIZE", value_parser = limits::memory)]
    memory: Option<u64>,
    /// CPUs that placement reserves for each machine [default: 0.01]
    #[arg(long, value_name = "NUMBER", value_parser = limits::cpus)]
    cpus: Option<u64>,
    /// Mount a volume in each machine: `ro` is read-only, and with `cow` each task has its own changes. Without either, the job's
    /// only task writes to the volume. May be repeated
    #[arg(short, long, value_name = "NAME:/PATH[:ro|cow]")]
    volume: Vec<api::wire::VolumeMount>,
    #[command(flatten)]
    rates: super::rates::RateArguments,
    /// Use as few nodes as possible [default: spread tasks over all suitable nodes]
    #[arg(long)]
    pack: bool,
    /// Use only nodes with this label; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = limits::pair)]
    node_label: Vec<(String, String)>,
    /// Label for the machine, when running one machine instead of a job; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = limits::pair)]
    label: Vec<(String, String)>,
    /// Number of nodes that hold the template's image while the job runs, 1 to 16 [default: 1]
    #[arg(long, value_name = "N", value_parser = |text: &str| limits::whole(text, limits::replicas))]
    replicas: Option<u8>,
    /// Number of retries of a task after an infrastructure failure, such as a lost node; at most 100 [default: 2]
    #[arg(long, value_name = "N", value_parser = |text: &str| limits::whole(text, limits::retries))]
    retries: Option<u32>,
    /// Kill tasks that are unfinished this long after the job was submitted [default: never]
    #[arg(long, value_name = "TIME", value_parser = limits::deadline)]
    deadline: Option<Duration>,
    /// Kill a task that takes longer than this, counted from when its machine is ready [default: never]
    #[arg(long, value_name = "TIME", value_parser = limits::deadline)]
    task_deadline: Option<Duration>,
    /// Maximum number of tasks that run at a time [default: as many as capacity allows]
    #[arg(long, value_name = "N", value_parser = |text: &str| limits::whole(text, limits::max_parallel))]
    max_parallel: Option<u32>,
    /// Connect each machine to its node's guest network
    #[arg(long)]
    network: bool,
    /// Allow machines to reach this address, range or host name, even if it is denied. Without --deny, everything else is
    /// denied. May be repeated
    #[arg(long, value_name = "RANGE|NAME", value_delimiter = ',')]
    allow: Vec<String>,
    /// Deny machines access to this address or range; 0.0.0.0/0 is all. May be repeated
    #[arg(long, value_name = "RANGE", value_delimiter = ',')]
    deny: Vec<String>,
    /// Print the ID of the job or machine, and exit while it keeps running
    #[arg(short, long, conflicts_with_all = ["results", "files"])]
    detach: bool,
    #[command(flatten)]
    to: Outputs,
    /// Print no progress and no summary
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    one: one::Arguments,
    /// The program and its arguments
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    arguments.one.check_unused()?;
    let Arguments { detach, quiet, .. } = arguments;
    let mut to = arguments.to.clone();

    // Read inputs before installing the Ctrl-C handler, so that Ctrl-C still interrupts a blocked read of stdin.
    let sizes = Sizes { memory_bytes: arguments.ram, vcpus: arguments.vcpus, disk_bytes: arguments.disk };
    let mut request = request_of(arguments)?;
    to.allows_cuts = request.output_limit_bytes.is_some();
    to.check_no_other_tasks(match &request.inputs {
        api::wire::Inputs::Count(count) => *count as usize,
        api::wire::Inputs::List(list) => list.len(),
    })?;

    if limits::has_placeholders(&request.template) {
        let key = request.key.clone().unwrap_or_default();
        let run = Run { client: &context.client, request, sizes, is_detached: detach, is_quiet: quiet };
        return Ok(or_interrupted(run.run(to)).await?.unwrap_or_else(|| {
            stderr_line!("jobs that were submitted keep running; to continue, repeat the command with --key {key}");
            ExitCode::from(INTERRUPTED)
        }));
    }
    if !detach {
        to.check_writable()?;
    }
    let verbosity = if quiet { Verbosity::Quiet } else { Verbosity::Spinner };
    if or_interrupted(per_template::prepare(&context.client, &mut request, sizes, verbosity)).await?.is_none() {
        return Ok(ExitCode::from(INTERRUPTED));
    }
    let submitting = submit(&context.client, &request, Timeouts::default());
    let Some(Parsed { raw, value: job }) = or_interrupted(submitting).await? else {
        print_resubmit_hint(&request);
        return Ok(ExitCode::from(INTERRUPTED));
    };
    let id = job.job.id;
    if detach {
        context.output.answer(&raw, || format!("{id}\n"))?;
        return Ok(types::ExitCode::Ok.into());
    }
    if !quiet {
        stderr_line!("{}", submitted(&job));
    }
    attach::attach(&job, to, quiet, context).await
}

/// Prints how to resubmit the job safely, since it may already have been accepted.
fn print_resubmit_hint(request: &JobRequest) {
    let key = request.key.as_deref().unwrap_or_default();
    stderr_line!("the job may or may not have been accepted; check `farfork job ls`, or resubmit safely with --key {key}");
}

fn submitted(job: &JobAnswer) -> String {
    format!("job {}: {}", job.job.id, tasks_in_words(job.job.tasks))
}

/// Builds the job request from the arguments, and prints a warning for each option that has no effect.
fn request_of(arguments: Arguments) -> Result<JobRequest, CliError> {
    if !arguments.label.is_empty() {
        let message = "--label is only for one machine, not for a job".to_owned();
        return Err(CliError::Usage {
            message,
            remedy: "to choose the job's nodes by their labels, use --node-label".to_owned(),
        });
    }

    let mut labels = BTreeMap::new();
    for (name, value) in &arguments.node_label {
        if labels.insert(name, value).is_some_and(|earlier| earlier != value) {
            stderr_line!("warning: --node-label gives {name:?} two values; the last one is used");
        }
    }
    let files = arguments.to.files.clone();
    let spec = spec_of(arguments)?;
    match files {
        Some(_) if spec.keep.is_empty() => {
            stderr_line!("warning: --files has nothing to save; name the files with --keep PATH");
            spec.request()
        }
        Some(directory) if directory.exists() && !directory.is_dir() => Err(CliError::Usage {
            message: format!("--files: {directory:?} is not a directory"),
            remedy: "give --files the path of a directory, or a path that does not exist yet".to_owned(),
        }),
        _ => spec.request(),
    }
}

/// Combines the flags with the job file, if one is given.
fn spec_of(arguments: Arguments) -> Result<Spec, CliError> {
    let Some(source) = arguments.source.clone() else {
        let template = arguments.template.clone();
        return Ok(flags(arguments, template));
    };
    let named = Path::new(&source);
    let is_file_name = named.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    // An argument that ends in .toml may be a job file or a template name. Treat it as a template only if no such file exists
    // and a command or --eval is given. A mistyped file name is then reported as a missing file.
    let is_template = !named.is_file() && (arguments.eval.is_some() || !arguments.program.is_empty());
    if is_file_name && !is_template {
        let spec = file::read(named)?;
        let template = arguments.template.clone();
        return Ok(spec.and(flags(arguments, template))?);
    }
    if arguments.template.is_some() {
        let message = format!("two templates are given: {source} and --template");
        return Err(CliError::Usage { message, remedy: "give only one, and write -- before the command".to_owned() });
    }
    let template = limits::template(&source).map_err(|why| CliError::Usage {
        message: format!("invalid template name: {why}"),
        remedy: "name a template (`farfork template ls`), or a job file, whose name ends with .toml".to_owned(),
    })?;
    Ok(flags(arguments, Some(template)))
}

fn flags(arguments: Arguments, template: Option<String>) -> Spec {
    // These flags are mutually exclusive.
    let inputs = arguments.count.map(InputsFrom::Count);
    let inputs = inputs.or(arguments.inputs.map(InputsFrom::Lines)).or(arguments.jsonl.map(InputsFrom::Json));
    let inputs = inputs.or(arguments.csv.map(InputsFrom::Csv));
    let inputs = inputs.or(arguments.range.map(InputsFrom::Range));
    let inputs = inputs.or(Some(arguments.input).filter(|list| !list.is_empty()).map(InputsFrom::List));
    let work = arguments.eval.map(Work::Eval);
    Spec {
        template,
        inputs,
        work: work.or(Some(arguments.program).filter(|program| !program.is_empty()).map(Work::Exec)),
        key: arguments.key,
        name: arguments.name,
        env: arguments.env.into_iter().collect(),
        workdir: arguments.workdir,
        user: arguments.user,
        files: arguments.file,
        keep: arguments.keep,
        output_limit_bytes: arguments.output_limit,
        memory_bytes: arguments.memory,
        cpu_millis: arguments.cpus,
        spread: arguments.pack.then_some(JobSpread::Pack),
        labels: arguments.node_label.into_iter().collect(),
        replicas: arguments.replicas,
        retries: arguments.retries,
        deadline: arguments.deadline,
        task_deadline: arguments.task_deadline,
        max_parallel: arguments.max_parallel,
        placeholders: arguments.no_placeholders.then_some(false),
        network: arguments.network.then_some(true),
        allow: arguments.allow,
        deny: arguments.deny,
        volumes: arguments.volume,
        rate_limits: arguments.rates.limits(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use api::wire::{Egress, Inputs};

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn parse_request(line: &[&str]) -> Result<JobRequest, String> {
        let line = Line::try_parse_from([&["run"], line].concat()).map_err(|error| error.to_string())?;
        request_of(line.arguments).map_err(|error| {
            assert_eq!(error.code(), types::ExitCode::Usage, "{error}");
            error.to_string()
        })
    }

    fn list(inputs: &[&str]) -> Inputs {
        Inputs::List(inputs.iter().map(|input| (*input).to_owned()).collect())
    }

    #[test]
    fn label_of_a_machine_is_refused_for_a_job() {
        let error = parse_request(&["py", "-n", "2", "--label", "zone=a", "--", "true"]).unwrap_err();
        assert!(error.contains("--label is only for one machine"), "{error}");
    }

    #[test]
    fn flags_become_the_request() {
        let line = "py -n 300 --name sq --key k -e A={index} -e B=b=c -w /srv -u nobody --keep /out --output-limit 2MiB --memory-limit 64MiB \
            --cpus 0.5 --pack --node-label zone=a --replicas 2 --retries 0 --deadline 2h --task-deadline 30s --max-parallel 9 \
            --no-placeholders --network --allow pypi.org,192.0.2.1 -- echo {index}";
        let request = parse_request(&line.split_whitespace().collect::<Vec<_>>()).unwrap();
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        let expected = JobRequest {
            template: "py".to_owned(),
            inputs: Inputs::Count(300),
            work: Work::Exec(vec!["echo".to_owned(), "{index}".to_owned()]),
            key: Some("k".to_owned()),
            name: Some("sq".to_owned()),
            env: map(&[("A", "{index}"), ("B", "b=c")]),
            workdir: Some("/srv".to_owned()),
            user: Some("nobody".to_owned()),
            files: None,
            outputs: vec!["/out".to_owned()],
            output_limit_bytes: Some(2 << 20),
            memory_bytes: Some(64 << 20),
            cpu_millis: Some(500),
            spread: JobSpread::Pack,
            labels: map(&[("zone", "a")]),
            replicas: 2,
            retries: 0,
            deadline_ms: Some(7_200_000),
            task_deadline_ms: Some(30_000),
            max_parallel: Some(9),
            placeholders: false,
            json_inputs: false,
            network: true,
            egress: Some(Egress {
                headers: Default::default(),
                allow: vec!["pypi.org".to_owned(), "192.0.2.1".to_owned()],
                deny: vec![Egress::ALL.to_owned()],
            }),
            task_numbers: Vec::new(),
            rate_limits: Default::default(),
            volumes: Vec::new(),
        };
        assert_eq!(request, expected);
    }

    #[test]
    fn inputs_come_from_one_place() {
        assert_eq!(parse_request(&["py", "--range", "-1..1", "--eval", "{input}"]).unwrap().inputs, list(&["-1", "0"]));
        assert_eq!(parse_request(&["py", "--input", "a", "--input", "-b", "--", "x"]).unwrap().inputs, list(&["a", "-b"]));
        for bad in [
            &["py", "--", "x"][..],
            &["py", "-n", "3"],
            &["py", "-n", "0", "--", "x"],
            &["py", "-n", "1000001", "--", "x"],
            &["py", "-n", "1", "--range", "0..1", "--", "x"],
            &["py", "-n", "1", "--eval", "1", "--", "x"],
            &["../py", "-n", "1", "--", "x"],
            &["nothere.toml"],
            &["py", "-n", "1", "--detach", "--results", "r", "--", "x"],
            &["py", "-n", "1", "--allow", "pypi.org", "--", "x"],
            &["py", "-n", "1", "--keep", "/out", "--files", "/dev/null", "--", "x"],
        ] {
            parse_request(bad).unwrap_err();
        }
        assert_eq!(
            parse_request(&["py.toml", "-n", "1", "--", "x"]).unwrap().template,
            "py.toml",
            "a template name may end in .toml"
        );
    }

    #[test]
    fn a_job_file_is_named_in_place_of_a_template() {
        let at = tempfile::tempdir().unwrap();
        std::fs::write(at.path().join("in"), "a\nb\n").unwrap();
        let path = at.path().join("job.TOML");
        std::fs::write(&path, "template = 'py'\ninputs.file = 'in'\ncommand = ['echo', '{input}']\nretries = 1\n").unwrap();
        let path = path.to_str().unwrap();
        let request = parse_request(&[path, "--key", "k"]).unwrap();
        assert_eq!((request.template.as_str(), request.inputs, request.retries), ("py", list(&["a", "b"]), 1));
        assert!(parse_request(&[path, "--retries", "2"]).unwrap_err().contains("--retries"));
        assert!(parse_request(&[path, "--", "false"]).unwrap_err().contains("the command or --eval"));
    }
}
