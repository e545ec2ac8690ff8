use std::collections::BTreeMap;
use std::io::Read;

use agent::protocol::{Exit, PIECE, Phase, VERSION, receive, send};

use super::*;
use crate::collect::{Collection, add_all, lacks_files};
use crate::payload::tests::payload;
use crate::payload::{INPUT_BYTES_MAX, Inputs};

/// Runs a task against a fake guest agent that speaks the first protocol revision. The closure `agent` plays the agent, on its
/// own thread.
async fn run_with_agent(
    payload: &Payload,
    agent: impl FnOnce(UnixStream) + Send + 'static,
) -> (Result<Done, GuestError>, Produced) {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let agent_thread = std::thread::spawn(move || {
        assert!(matches!(receive::<ToAgent>(&mut theirs), Ok(ToAgent::Hello { .. })));
        send(&mut theirs, &FromAgent::Hello { version: VERSION, phase: Phase::Running }).unwrap();
        agent(theirs);
    });
    let (log, mut collection) = (Log::default(), Collection::default());
    let mut guest = greet(ours).await.unwrap();
    let done = perform(&mut guest, payload, TaskContext { job: "j", task: 3, attempt: 0 }, &log).await;
    if done.is_ok() && collection.run(&mut guest, payload, &log).await.is_err() {
        collection.give_up(payload, &log, "disconnected");
    }
    drop(guest);
    agent_thread.join().unwrap();
    let produced = std::mem::take(&mut *log.lock());
    (done, produced)
}

/// Returns the next request to the fake agent. Queries for the protocol revision are answered with an error and skipped.
fn request(theirs: &mut UnixStream) -> ToAgent {
    loop {
        match receive::<ToAgent>(theirs).unwrap() {
            ToAgent::Hello { .. } => send(theirs, &FromAgent::Failed(Failed { message: "no".to_owned(), errno: 0 })).unwrap(),
            other => return other,
        }
    }
}

fn exec(arguments: &[&str]) -> Payload {
    let arguments = arguments.iter().map(|text| (*text).to_owned()).collect();
    Payload { env: BTreeMap::new(), ..payload(Work::Exec(arguments), Inputs::Count(9)) }
}

#[tokio::test]
async fn program_gets_its_files_and_its_output_is_captured() {
    let payload = Payload { files: b"an archive".to_vec(), output_limit: 6, ..exec(&["cmd", "{index}"]) };
    let guest = |mut theirs: UnixStream| {
        assert_eq!(receive::<ToAgent>(&mut theirs).unwrap(), ToAgent::Put { path: "/".to_owned() });
        assert_eq!(receive::<ToAgent>(&mut theirs).unwrap(), ToAgent::Data(b"an archive".to_vec()));
        assert_eq!(receive::<ToAgent>(&mut theirs).unwrap(), ToAgent::DataEnd);
        send(&mut theirs, &FromAgent::Done).unwrap();
        let ToAgent::Exec(exec) = receive::<ToAgent>(&mut theirs).unwrap() else { panic!() };
        assert_eq!(exec.arguments, ["cmd", "3"]);
        for message in [FromAgent::Stdout(b"out".to_vec()), FromAgent::Stderr(b"\xFFerr".to_vec())] {
            send(&mut theirs, &message).unwrap();
        }
        send(&mut theirs, &FromAgent::Exited(Exit::Signal(9))).unwrap();
    };
    let (done, produced) = run_with_agent(&payload, guest).await;
    let printed = produced.output.printed();
    assert_eq!(done.unwrap(), Done { status: 137, ..Done::default() });
    assert_eq!((&printed.stdout[..], &printed.stderr[..], printed.cut_bytes), (&b"out"[..], &b"\xFFer"[..], 1));
}

#[tokio::test]
async fn private_files_go_to_the_user_of_the_task() {
    let files = crate::uploads::tests::archive(&[("key", 0o600, 0), ("tool", 0o744, 0), ("open", 0o644, 0)]);
    let payload = Payload { files, user: Some("app".to_owned()), ..exec(&["cmd"]) };
    let guest = |mut theirs: UnixStream| {
        while request(&mut theirs) != ToAgent::DataEnd {}
        send(&mut theirs, &FromAgent::Done).unwrap();

        let ToAgent::Exec(chown) = request(&mut theirs) else { panic!("not a program") };
        assert_eq!(chown.arguments, ["chown", "-h", "app", "/key", "/tool"]);
        send(&mut theirs, &FromAgent::Exited(Exit::Status(1))).unwrap();
    };

    let (done, _) = run_with_agent(&payload, guest).await;
    let done = done.unwrap();
    assert!(done.status == 125 && done.detail.unwrap().contains("private files"));
}

#[tokio::test]
async fn start_failures_use_shell_exit_statuses() {
    for (errno, status) in [(2, 127), (13, 126), (5, 125)] {
        let guest = move |mut theirs: UnixStream| {
            receive::<ToAgent>(&mut theirs).unwrap();
            send(&mut theirs, &FromAgent::Failed(Failed { message: "no".to_owned(), errno })).unwrap();
        };
        let (done, _) = run_with_agent(&exec(&["cmd"]), guest).await;
        assert_eq!(done.unwrap(), Done { status, detail: Some("no".to_owned()), ..Done::default() });
    }
}

#[tokio::test]
async fn collected_files_keep_their_paths_and_cannot_escape() {
    let payload = Payload { outputs: vec!["/tmp/x/a".to_owned(), "/gone".to_owned()], ..exec(&["cmd"]) };
    let guest = |mut theirs: UnixStream| {
        receive::<ToAgent>(&mut theirs).unwrap();
        send(&mut theirs, &FromAgent::Exited(Exit::Status(0))).unwrap();
        request(&mut theirs);
        let mut archive = tar::Builder::new(Vec::new());
        for name in ["a", "a/b"] {
            let mut header = tar::Header::new_gnu();
            header.set_size(2);
            archive.append_data(&mut header, name, &b"hi"[..]).unwrap();
        }
        let mut bytes = archive.into_inner().unwrap();
        // Give the archive entry a path that escapes its directory, as a malicious agent might.
        bytes[..8].copy_from_slice(b"../../ab");
        let sum: u32 = bytes[..148].iter().chain(&[b' '; 8]).chain(&bytes[156..512]).map(|byte| u32::from(*byte)).sum();
        bytes[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        send(&mut theirs, &FromAgent::Data(bytes)).unwrap();
        send(&mut theirs, &FromAgent::Done).unwrap();
        receive::<ToAgent>(&mut theirs).unwrap();
        send(&mut theirs, &FromAgent::Failed(Failed { message: "not there".to_owned(), errno: 2 })).unwrap();
    };
    let (done, produced) = run_with_agent(&payload, guest).await;
    assert_eq!(done.unwrap().status, 0);
    assert_eq!(produced.notes, ["/gone is not kept: not there"]);
    assert!(lacks_files(&produced.notes[0]));
    assert!(!lacks_files(&format!("{VALUE_NOTE}: it is long; {STDERR_END_NOTE}: x is not kept: y")));
    let names: Vec<_> = tar::Archive::new(&produced.files[..])
        .entries()
        .unwrap()
        .map(|entry| entry.unwrap().path().unwrap().into_owned().display().to_string())
        .collect();
    assert_eq!(names, ["tmp/x/a", "tmp/x/a/b"]);
}

#[test]
fn special_files_and_holes_beyond_the_limit_are_refused() {
    let archived = |kind: tar::EntryType, size: u64| {
        let mut header = tar::Header::new_gnu();
        header.set_path("x").unwrap();
        header.set_entry_type(kind);
        header.set_mode(0o7755);
        header.set_size(0);
        if kind == tar::EntryType::GNUSparse {
            header.as_gnu_mut().unwrap().set_real_size(size);
            let sparse = &mut header.as_gnu_mut().unwrap().sparse[0];
            sparse.set_offset(size);
            sparse.set_length(0);
        }
        header.set_cksum();
        [header.as_bytes().as_slice(), &[0; 1024]].concat()
    };
    add_all(&mut tar::Builder::new(Vec::new()), &archived(tar::EntryType::GNUSparse, 1 << 40), "/x", 1 << 20).unwrap_err();
    for kind in [tar::EntryType::Char, tar::EntryType::Block, tar::EntryType::Fifo] {
        let mut kept = tar::Builder::new(Vec::new());
        add_all(&mut kept, &archived(kind, 0), "/x", 1 << 20).unwrap_err();
        assert!(kept.get_ref().is_empty(), "{kind:?}");
    }

    let modes = [(tar::EntryType::Regular, 0o755, &["the set-ID bit of /x"][..]), (tar::EntryType::Directory, 0o3755, &[])];
    for (kind, expected_mode, expected_omitted) in modes {
        let mut kept = tar::Builder::new(Vec::new());
        assert_eq!(add_all(&mut kept, &archived(kind, 0), "/x", 1 << 20).unwrap(), expected_omitted);
        let bytes = kept.into_inner().unwrap();
        let mode = tar::Archive::new(&bytes[..]).entries().unwrap().next().unwrap().unwrap().header().mode().unwrap();
        assert_eq!(mode, expected_mode);
    }
}

#[tokio::test]
async fn disconnect_and_flood_are_not_program_failures() {
    let (done, _) = run_with_agent(&exec(&["cmd"]), drop).await;
    assert!(matches!(done, Err(GuestError::Gone)));
    let payload = Payload { outputs: vec!["/a".to_owned(), "/b".to_owned()], output_limit: 100, ..exec(&["cmd"]) };
    let flood = |mut theirs: UnixStream| {
        receive::<ToAgent>(&mut theirs).unwrap();
        send(&mut theirs, &FromAgent::Exited(Exit::Status(0))).unwrap();
        request(&mut theirs);
        while send(&mut theirs, &FromAgent::Data(vec![0; 64])).is_ok() {}
    };
    let (done, produced) = run_with_agent(&payload, flood).await;
    assert!(done.unwrap().status == 0 && produced.files.is_empty() && produced.output.printed().cut_bytes > 400);
    assert!(produced.notes[0].starts_with("/a, /b are not kept: /a has more than"), "{produced:?}");
    assert!(lacks_files(&produced.notes[0]));
}

#[tokio::test]
async fn command_gets_its_input_in_a_variable_and_a_file() {
    let (short, long) = ("C:\\new \"é\" $(x) {index}\n".to_owned(), "y".repeat(INPUT_BYTES_MAX));
    // The long input does not fit into this agent's frame both as an argument and as a variable. The command still runs,
    // without the variable and with a note.
    for (input, is_set) in [(short, true), (long, false)] {
        let payload = Payload { inputs: Inputs::List(vec![input.clone(); 4]), ..exec(&["cmd", "{input}"]) };
        let guest = move |mut theirs: UnixStream| {
            assert_eq!(request(&mut theirs), ToAgent::Put { path: "/run".to_owned() });
            let (mut archive, mut contents) = (Vec::new(), String::new());
            while let ToAgent::Data(piece) = request(&mut theirs) {
                archive.extend(piece);
            }
            let mut archive = tar::Archive::new(&archive[..]);
            let mut file = archive.entries().unwrap().next().unwrap().unwrap();
            file.read_to_string(&mut contents).unwrap();
            assert_eq!(contents, input);
            assert_eq!(file.path().unwrap().to_str(), Some("farfork-input"));
            send(&mut theirs, &FromAgent::Done).unwrap();
            let ToAgent::Exec(program) = request(&mut theirs) else { panic!("not a program") };
            let environment: BTreeMap<String, String> = program.environment.into_iter().collect();
            assert_eq!(environment["FARFORK_INPUT_FILE"], "/run/farfork-input");
            assert_eq!(environment.get("FARFORK_INPUT"), is_set.then_some(&input));
            send(&mut theirs, &FromAgent::Exited(Exit::Status(0))).unwrap();
        };
        let (done, produced) = run_with_agent(&payload, guest).await;
        assert_eq!((done.unwrap().status, produced.notes.is_empty()), (0, is_set));
    }
}

#[tokio::test]
async fn files_collected_before_a_disconnect_are_kept() {
    let payload = Payload { outputs: ["/a", "/b", "/c"].map(str::to_owned).to_vec(), ..exec(&["cmd"]) };
    let guest = |mut theirs: UnixStream| {
        request(&mut theirs);
        send(&mut theirs, &FromAgent::Exited(Exit::Status(0))).unwrap();
        for _ in 0..2 {
            request(&mut theirs);
            input_archive("x").chunks(PIECE).for_each(|piece| send(&mut theirs, &FromAgent::Data(piece.to_vec())).unwrap());
            send(&mut theirs, &FromAgent::Done).unwrap();
        }
    };
    let (_, produced) = run_with_agent(&payload, guest).await;
    assert_eq!(tar::Archive::new(&produced.files[..]).entries().unwrap().flatten().count(), 2);
    assert_eq!(produced.notes, ["/c is not kept: disconnected"]);
}

#[tokio::test]
async fn socket_in_a_kept_directory_is_named() {
    let payload = Payload { outputs: vec!["/a".to_owned()], ..exec(&["cmd"]) };
    let guest = |mut theirs: UnixStream| {
        request(&mut theirs);
        send(&mut theirs, &FromAgent::Exited(Exit::Status(0))).unwrap();
        let get = loop {
            let response = match receive::<ToAgent>(&mut theirs).unwrap() {
                ToAgent::Hello { .. } => FromAgent::Hello { version: agent::protocol::REVISION, phase: Phase::Running },
                ToAgent::OomKills => FromAgent::OomKills(Vec::new()),
                other => break other,
            };
            send(&mut theirs, &response).unwrap();
        };
        assert_eq!(get, ToAgent::GetSparse { path: "/a".to_owned() });

        let warning = FromAgent::Warning("/a/s: it is a socket".to_owned());
        for message in [FromAgent::Data(input_archive("x")), warning, FromAgent::Done] {
            send(&mut theirs, &message).unwrap();
        }
    };

    let (_, produced) = run_with_agent(&payload, guest).await;
    assert_eq!(produced.notes, ["/a/s is not kept: it is a socket"]);
    assert!(lacks_files(&produced.notes[0]) && !produced.files.is_empty());
}

#[tokio::test]
async fn oom_kill_in_the_guest_is_named() {
    let guest = |mut theirs: UnixStream| {
        request(&mut theirs);
        send(&mut theirs, &FromAgent::Exited(Exit::Signal(9))).unwrap();
        assert!(matches!(receive::<ToAgent>(&mut theirs), Ok(ToAgent::Hello { .. })));
        send(&mut theirs, &FromAgent::Hello { version: agent::protocol::REVISION, phase: Phase::Running }).unwrap();
        assert_eq!(request(&mut theirs), ToAgent::OomKills);
        send(&mut theirs, &FromAgent::OomKills(vec!["python3".to_owned()])).unwrap();
    };
    let (done, produced) = run_with_agent(&exec(&["cmd"]), guest).await;
    assert_eq!(done.unwrap().status, 137);
    assert_eq!(produced.notes, ["out of memory: the guest's kernel killed python3"]);
}

#[test]
fn many_empty_files_under_a_long_path_are_no_larger_than_the_limit() {
    let mut archive = tar::Builder::new(Vec::new());
    for number in 0..200 {
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        archive.append_data(&mut header, format!("x/{number}"), &b""[..]).unwrap();
    }
    let (archive, limit) = (archive.into_inner().unwrap(), 200_000);
    assert!(archive.len() < limit);
    let long = format!("/{}/x", "d/".repeat(2000));
    let mut kept = tar::Builder::new(Vec::new());
    assert!(add_all(&mut kept, &archive, &long, limit as u64).is_err());
    assert!(kept.get_ref().len() < limit + 16_384, "{}", kept.get_ref().len());
    let mut kept = tar::Builder::new(Vec::new());
    add_all(&mut kept, &archive, "/x", limit as u64).unwrap();
}
