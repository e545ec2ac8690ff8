use super::*;

pub(crate) fn payload(work: Work, inputs: Inputs) -> Payload {
    Payload {
        work,
        inputs,
        env: BTreeMap::from([("SHARD".to_owned(), "{index} of {input}".to_owned())]),
        workdir: None,
        user: None,
        files: Vec::new(),
        outputs: Vec::new(),
        output_limit: OUTPUT_BYTES,
        limit_bytes: None,
        task_deadline_ms: None,
        options: Options::default(),
        task_numbers: Vec::new(),
        rate_limits: RateLimits::default(),
        volumes: Vec::new(),
    }
}

fn exec(arguments: &[&str], inputs: Inputs) -> Payload {
    payload(Work::Exec(arguments.iter().map(|text| (*text).to_owned()).collect()), inputs)
}

fn list(inputs: &[&str]) -> Inputs {
    Inputs::List(inputs.iter().map(|input| (*input).to_owned()).collect())
}

const FIRST: TaskContext<'static> = TaskContext { job: "j", task: 0, attempt: 0 };

#[test]
fn placeholders_are_filled_in_and_other_text_is_unchanged() {
    let input = r#"{"a":"x y","n":7.10,"l":[1]}"#;
    for (text, expected) in [
        ("{index}", "0"),
        ("{input}", input),
        ("{input.a}-{input.n}{input.l}", "x y-7.10[1]"),
        ("${x} {} é{index {input.trim()}", "${x} {} é{index {input.trim()}"),
        ("{{index}} \\{index}", "{0} \\0"),
        ("${literal:index} {literal:input.b} {literal:literal:input}", "${index} {input.b} {literal:input}"),
        ("{literal:other}", "{literal:other}"),
        ("${index} ${input} ${input.n}", "${index} ${input} $7.10"),
    ] {
        let payload = exec(&["cmd", text], list(&[input]));
        assert_eq!(payload.check(), Ok(()));
        assert_eq!(payload.exec(FIRST).unwrap().arguments[1], expected);
    }
    // Placeholders that appear inside an input are not expanded.
    let tricky = exec(&["cmd", "{input}"], list(&["{index}"])).exec(FIRST).unwrap();
    assert_eq!((tricky.arguments[1].as_str(), tricky.environment[0].1.as_str()), ("{index}", "0 of {index}"));
}

#[test]
fn ambiguous_placeholder_is_refused() {
    let mut payload = exec(&["python3", "-c", "[f'{index}' for index in 'ab']"], Inputs::Count(1));
    assert!(matches!(payload.check(), Err(PayloadError::Ambiguous(_))));

    payload.options.is_literal = true;
    assert_eq!(payload.check(), Ok(()));
}

#[test]
fn placeholders_can_be_turned_off() {
    let arguments = ["cmd", "${index} {input.missing} {literal:input}"];
    let payload = Payload { options: Options { is_literal: true, ..Options::default() }, ..exec(&arguments, list(&["a"])) };
    assert_eq!(payload.check(), Ok(()));
    let program = payload.exec(FIRST).unwrap();
    assert_eq!(program.arguments, arguments);
    assert_eq!(program.environment[0].1, "{index} of {input}");
}

#[test]
fn code_gets_its_input_as_a_string_or_as_the_json_that_was_written() {
    let code = Payload { env: BTreeMap::new(), ..payload(Work::Eval("INPUT".to_owned()), list(&["[1.10]", "a\\\"\0"])) };
    assert_eq!(code.globals(1), [("INDEX", "1".to_owned()), ("INPUT", r#""a\\\"\u0000""#.to_owned())]);
    let json = Payload { options: Options { has_json_inputs: true, ..Options::default() }, ..code };
    assert_eq!(json.globals(0)[1].1, "[1.10]");
    assert!(matches!(json.check(), Err(PayloadError::NotJson { task: 1, .. })));
}

#[test]
fn earlier_formats_are_read() {
    // A payload as the first release encoded it. Its first input lacks the field `a`, which that release allowed.
    let old = b"\x01\x00\x03\x03cmd\x07{index}\x09{input.a}\x01\x02\x01x\x07{\"a\":1}\x01\x01A\x07{input}\
        \x00\x00\x00\x01\x08/tmp/out\x80\x80\x40\x01\x80\x80\x80\x20\x01\xe8\x07";
    let payload = Payload::decode(old).unwrap();
    assert_eq!(payload.exec(TaskContext { task: 1, ..FIRST }).unwrap().arguments, ["cmd", "1", "1"]);
    assert_eq!(payload.exec(FIRST).unwrap().arguments, ["cmd", "0", "{input.a}"]);
    assert!(payload.check().unwrap_err().to_string().starts_with("task 0: {input.a} cannot be filled in"));

    let egress = Some(Rules { allow: vec!["a".to_owned()], deny: Vec::new() });
    let new = Payload { options: Options { network: true, egress, ..Options::default() }, ..payload };
    let bytes = [&[2], &old[1..], &b"\x00\x00\x01\x01\x01\x01a\x00"[..]].concat();
    assert_eq!(new.encode(), [&[5], &bytes[1..], &[0; 5]].concat());
    assert_eq!(Payload::decode(&bytes), Ok(new));
}

#[test]
fn invalid_payloads_are_refused() {
    let count = |count| Inputs::Count(count);
    assert_eq!(exec(&["true"], count(3)).check(), Ok(()));
    assert!(matches!(exec(&["true"], count(0)).check(), Err(PayloadError::Range { number: 0, .. })));
    assert!(matches!(exec(&["true"], count(1_000_001)).check(), Err(PayloadError::Range { .. })));
    assert!(matches!(exec(&[], count(1)).check(), Err(PayloadError::Empty { .. })));
    assert!(matches!(payload(Work::Eval(String::new()), count(1)).check(), Err(PayloadError::Empty { .. })));
    let zero = exec(&["login", "hunter2\0"], count(1)).check().unwrap_err();
    assert_eq!(zero.to_string(), "argument 1 of the command has a zero byte", "the value is not shown");
    let long = vec!["x".to_owned(), "y".repeat(INPUT_BYTES_MAX + 1)];
    let refused = exec(&["true"], Inputs::List(long)).check();
    assert_eq!(refused.unwrap_err().to_string(), "input 1 has 32769 bytes, more than the limit of 32768");
    // A command that contains the longest allowed input twice does not fit into one frame of the agent protocol.
    let inputs = Inputs::List(vec!["x".to_owned(), "y".repeat(INPUT_BYTES_MAX)]);
    assert!(matches!(
        exec(&["echo", "{input}", "{input}"], inputs.clone()).check(),
        Err(PayloadError::MessageTooLarge { task: 1, .. })
    ));
    assert_eq!(exec(&["echo", "{index}"], inputs).check(), Ok(()), "a single copy of the input, in the environment, fits");
    // Huge texts must be checked quickly, without expanding all placeholders or scanning the text repeatedly.
    let much = exec(&["echo", &"{input}".repeat(1 << 20)], Inputs::List(vec!["y".repeat(INPUT_BYTES_MAX)]));
    assert!(matches!(much.check(), Err(PayloadError::MessageTooLarge { .. })));
    let brackets = payload(Work::Eval("{".repeat(1 << 20)), count(1));
    assert_eq!(Payload { env: BTreeMap::new(), ..brackets }.check(), Ok(()));
    assert!(matches!(payload(Work::Eval("1".to_owned()), count(1)).check(), Err(PayloadError::CommandOnly { what: "env" })));
    let mut bad = exec(&["true"], count(1));
    bad.env.insert("A=B".to_owned(), String::new());
    assert!(matches!(bad.check(), Err(PayloadError::BadName { .. })));
    let greedy = Payload { output_limit: OUTPUT_BYTES_MAX + 1, ..exec(&["true"], count(1)) };
    assert!(matches!(greedy.check(), Err(PayloadError::Range { .. })));
}

#[test]
fn payload_round_trips_and_malformed_bytes_are_rejected() {
    let payload = exec(&["true"], Inputs::Count(7));
    let bytes = payload.encode();
    assert_eq!(Payload::decode(&bytes), Ok(payload));
    assert!((0..bytes.len()).all(|len| Payload::decode(&bytes[..len]).is_err()));
    assert!(Payload::decode(&[&bytes[..], &[0]].concat()).is_err());
    assert!(Payload::decode(&[&[9], &bytes[1..]].concat()).is_err());
}

/// Encodes a payload in an earlier format, which lacks this many bytes of empty parts at the end.
fn in_format(format: u8, payload: &Payload, lacking_bytes: usize) -> Vec<u8> {
    let newest = payload.encode();
    [&[format], &newest[1..newest.len() - lacking_bytes]].concat()
}

#[test]
fn task_numbers_are_read_from_format_3_and_need_one_number_for_each_task() {
    let mut numbered = Payload { task_numbers: vec![7, 9], ..exec(&["cmd", "{index}"], Inputs::Count(2)) };
    assert_eq!(Payload::decode(&in_format(3, &numbered, 4)).unwrap(), numbered);
    assert_eq!(Payload::decode(&numbered.encode()).unwrap(), numbered);
    numbered.task_numbers.pop();
    assert!(Payload::decode(&numbered.encode()).is_err());
}

#[test]
fn rate_limits_are_read_from_format_4() {
    let rate_limits =
        RateLimits { cpu_millis: Some(500), disk_bytes_per_second: None, network_bytes_per_second: Some(1 << 20) };
    let limited = Payload { rate_limits, ..exec(&["cmd"], Inputs::Count(2)) };
    assert_eq!(Payload::decode(&in_format(4, &limited, 1)).unwrap(), limited);
    assert_eq!(Payload::decode(&limited.encode()).unwrap(), limited);
}

#[test]
fn volumes_are_the_last_part_of_format_5() {
    let plain = exec(&["cmd"], Inputs::Count(2));
    let mounted = Payload { volumes: vec!["data:/d:cow".parse().unwrap()], ..plain.clone() };
    let bytes = [&in_format(5, &plain, 1)[..], b"\x01\x04data\x02/d\x01"].concat();
    assert_eq!(mounted.encode(), bytes);
    assert_eq!(Payload::decode(&bytes).unwrap(), mounted);
}
