use super::*;
use crate::cli::error::CommandError;
use crate::cli::job::limits::TASKS_MAX;

fn parsed(text: &str) -> Result<Spec, JobError> {
    parse(text.as_bytes().to_vec(), Path::new("jobs/job.toml"))
}

#[test]
fn line_endings_do_not_change_multi_line_strings() {
    for work in ["command = ['sh', '-c', \"\"\"\ncd /tmp\nls\n\"\"\"]", "eval = '''\nx = 1\nx\n'''"] {
        let text = format!("template = 'base'\ninputs = {{ count = 1 }}\n{work}\n");
        let with_lf = parsed(&text).unwrap();
        let with_crlf = parsed(&text.replace('\n', "\r\n")).unwrap();
        assert_eq!(with_crlf, with_lf);
    }
}

#[test]
fn job_file_covers_all_flags() {
    let text = r#"
template = "team-7/python"
name = "square"
key = "square-1"
command = ["python3", "/srv/job.py", "{index}", "{input}"]
workdir = "/srv"
user = "nobody"
inputs = { range = "0..300" }
keep = ["/srv/out"]
output_limit = "4MiB"
memory = "64MiB"
cpus = 0.5
spread = "pack"
replicas = 2
retries = 0
deadline = "2h"
task_deadline = "30s"
max_parallel = 100
placeholders = true
network = true
allow = ["pypi.org"]
deny = ["192.0.2.0/24"]
volumes = ["data:/data:ro"]
cpu_limit = 1.5
disk_rate = "2MiB"
network_rate = "1MiB"

[env]
SEED = "{index}"

[labels]
zone = "a"

[[files]]
source = "job.py"
target = "/srv/"

[[files]]
source = "/etc/hosts"
target = "/etc/hosts"
"#;
    let map = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
    let sent = |source: &str, target: &str| SentFile { source: source.into(), target: target.to_owned() };
    let command = ["python3", "/srv/job.py", "{index}", "{input}"].map(str::to_owned).to_vec();
    let expected = Spec {
        volumes: vec!["data:/data:ro".parse().unwrap()],
        rate_limits: RateLimits {
            cpu_millis: Some(1500),
            disk_bytes_per_second: Some(2 << 20),
            network_bytes_per_second: Some(1 << 20),
        },
        template: Some("team-7/python".to_owned()),
        inputs: Some(InputsFrom::Range(0..300)),
        work: Some(Work::Exec(command)),
        key: Some("square-1".to_owned()),
        name: Some("square".to_owned()),
        env: map("SEED", "{index}"),
        workdir: Some("/srv".to_owned()),
        user: Some("nobody".to_owned()),
        files: vec![sent("jobs/job.py", "/srv/"), sent("/etc/hosts", "/etc/hosts")],
        keep: vec!["/srv/out".to_owned()],
        output_limit_bytes: Some(4 << 20),
        memory_bytes: Some(64 << 20),
        cpu_millis: Some(500),
        spread: Some(JobSpread::Pack),
        labels: map("zone", "a"),
        replicas: Some(2),
        retries: Some(0),
        deadline: Some(std::time::Duration::from_secs(7_200)),
        task_deadline: Some(std::time::Duration::from_secs(30)),
        max_parallel: Some(100),
        placeholders: Some(true),
        network: Some(true),
        allow: vec!["pypi.org".to_owned()],
        deny: vec!["192.0.2.0/24".to_owned()],
    };
    assert_eq!(parsed(text).unwrap(), expected);
}

#[test]
fn inputs_are_of_one_kind() {
    let inputs = |text: &str| parsed(text).unwrap().inputs.unwrap();
    assert_eq!(inputs("inputs = { count = 3 }"), InputsFrom::Count(3));
    assert_eq!(inputs("inputs.list = [\"a\", \"{index}\"]"), InputsFrom::List(vec!["a".to_owned(), "{index}".to_owned()]));
    assert_eq!(inputs("[inputs]\nfile = \"in.txt\""), InputsFrom::Lines("jobs/in.txt".into()));
    assert_eq!(inputs("inputs = { jsonl = \"/in.jsonl\" }"), InputsFrom::Json("/in.jsonl".into()));
    assert_eq!(inputs("inputs = { csv = \"in.csv\" }"), InputsFrom::Csv("jobs/in.csv".into()));
    assert_eq!(parsed("").unwrap(), Spec::default());
    for (cpus, millis) in [("0.5", 500), ("2", 2_000), ("\"0.25\"", 250)] {
        assert_eq!(parsed(&format!("cpus = {cpus}")).unwrap().cpu_millis, Some(millis));
    }
}

#[test]
fn a_job_file_is_the_same_however_it_was_saved() {
    let clean = "template = 'py'\nretries = 1\n[env]\nA = '1'\n";
    let crlf = clean.replace('\n', "\r\n");
    let utf16: Vec<u8> = format!("\u{FEFF}{crlf}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [format!("\u{FEFF}{clean}").into_bytes(), crlf.into_bytes(), clean.replace('\n', "\r").into_bytes(), utf16] {
        assert_eq!(parse(bytes, Path::new("job.toml")).unwrap(), parsed(clean).unwrap());
    }
}

#[test]
fn errors_name_file_line_and_field() {
    let long = format!("inputs.list = [\n  \"a\",\n  \"{}\",\n]", "x".repeat(INPUT_MAX + 1));
    for (text, line, field, why) in [
        ("template = 3", 1, "template", "expected a string, found the number 3"),
        ("\n\nretries = \"two\"", 3, "retries", "expected an integer, found the string \"two\""),
        ("\nretries = 1.5", 2, "retries", "expected an integer, found the number 1.5"),
        ("retries = 101", 1, "retries", "101 is not within 0 to 100"),
        ("replicas = 0", 1, "replicas", "1 to 16"),
        ("max_parallel = 0", 1, "max_parallel", "0 is not within"),
        ("# a job\nretrys = 3", 2, "retrys", "unknown field; expected one of `template`"),
        ("[[files]]\nsource = \"a\"\nfrom = \"b\"", 3, "files.from", "unknown field"),
        ("inputs = { cuont = 3 }", 1, "inputs.cuont", "unknown field"),
        ("[[files]]\nsource = \"a\"", 1, "files", "missing field `target`"),
        ("[[files]]\nsource = \"a\"\ntarget = \"b\"", 3, "files.target", "\"b\" is not an absolute path"),
        ("[env]\nA = \"1\"\nB = 2", 3, "env.B", "expected a string, found a number"),
        ("env = 3", 1, "env", "expected a table, found a number"),
        ("inputs = 300", 1, "inputs", "expected a table with one of count"),
        ("\ninputs = {}", 2, "inputs", "one of count"),
        ("inputs = { count = 1, range = \"0..2\" }", 1, "inputs", "exactly one"),
        ("inputs = { count = 0 }", 1, "inputs.count", "1 to 1000000"),
        ("inputs = { list = [] }", 1, "inputs.list", "0 tasks"),
        ("inputs = { range = \"3\" }", 1, "inputs.range", "is not a range"),
        ("inputs = { file = \"\" }", 1, "inputs.file", "empty"),
        (&long, 3, "inputs.list[1]", "32769 bytes"),
        ("command = \"echo\"", 1, "command", "expected a list, found a string"),
        ("command = []", 1, "command", "program name is missing"),
        ("command = [\"a\"]\neval = \"1\"", 2, "eval", "mutually exclusive"),
        ("memory = \"64MB\"", 1, "memory", "did you mean 64MiB"),
        ("output_limit = \"17MiB\"", 1, "output_limit", "more than 16 MiB"),
        ("cpus = true", 1, "cpus", "expected a number, found a boolean"),
        ("cpus = 0.0001", 1, "cpus", "is not a valid number of CPUs"),
        ("spread = \"wide\"", 1, "spread", "neither"),
        ("deadline = \"soon\"", 1, "deadline", "is not a valid duration"),
        ("keep = [\n\"/a\",\n\"b\"]", 3, "keep", "not an absolute path"),
        ("template = \"../x\"", 1, "template", ""),
        ("name = \"a\"\nname = \"b\"", 2, "name", "duplicate key"),
        ("\"\" = 1", 1, "\"\"", "unknown field"),
        ("\n[\"\"]", 2, "\"\"", "unknown field"),
        ("name = \"a\"\nretries = ", 2, "retries", ""),
        ("name = \"a\nretries = 2", 1, "name", ""),
        ("name = first", 1, "name", "a string must be quoted"),
        ("name = a-b", 1, "name", "a string must be quoted"),
        ("name\u{A0}= 'a'", 1, "name", "no-break space"),
        ("name = \u{201C}a\u{201D}", 1, "name", "typographic"),
        ("name = 'a'\nwhat is this", 2, "the file", ""),
        ("env.A = '''\ndG9rZW4=", 2, "the file", ""),
    ] {
        let error = parsed(text).unwrap_err();
        let JobError::File { file, line: found, field: of, why: said } = &error else { panic!("{text}: {error}") };
        assert_eq!((file.as_path(), *found, of.as_str()), (Path::new("jobs/job.toml"), line, field), "{text}: {error}");
        assert!(said.contains(why) && !said.contains('\n'), "{text}: {error}");
        assert!(error.to_string().starts_with(&format!("jobs/job.toml, line {line}: {field}: ")), "{error}");
        assert_eq!(error.exit_code(), types::ExitCode::Usage);
    }
}

#[test]
fn invalid_utf8_is_reported_with_its_line() {
    let error = parse(b"name = \"a\"\n# \xFF\n".to_vec(), Path::new("job.toml")).unwrap_err();
    assert_eq!(error.to_string(), "job.toml, line 2: the file: it is not valid UTF-8");
}

#[test]
fn a_list_of_too_many_inputs_is_refused() {
    let text = format!("inputs.list = [{}]", "'',".repeat(TASKS_MAX as usize + 1));
    assert!(parsed(&text).unwrap_err().to_string().contains("1000001 tasks"));
}

#[test]
fn documented_job_files_parse() {
    let docs = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guide/jobs.md")).unwrap();
    let blocks = docs.split("```toml\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    // Also check the inline `inputs = ...` examples in the guide's table of inputs.
    let lines = docs.split('`').filter(|code| code.starts_with("inputs = "));
    let specs: Vec<Spec> =
        blocks.chain(lines).map(|text| parsed(text).unwrap_or_else(|error| panic!("{error}\n{text}"))).collect();
    assert!(specs.len() >= 7, "{} examples", specs.len());
    assert!(specs.iter().all(|spec| spec.inputs.is_some()));
    // The documented error message matches the real one.
    let error = parsed("\n\nretries = \"two\"").unwrap_err().to_string();
    assert!(docs.contains(error.trim_start_matches("jobs/")), "{error}");
}
