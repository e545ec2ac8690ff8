use super::*;

#[test]
fn frames_round_trip_and_invalid_ones_are_rejected() {
    let message = ToAgent::Exec(Exec { arguments: vec!["true".into()], ..Exec::default() });
    let bytes = encode(&message).unwrap();
    assert_eq!(receive::<ToAgent>(&mut &bytes[..]).unwrap(), message);
    for len in 0..bytes.len() {
        assert!(matches!(receive::<ToAgent>(&mut &bytes[..len]), Err(FrameError::Gone)), "{len}");
    }
    let giant = u32::MAX.to_le_bytes();
    assert!(matches!(receive::<FromAgent>(&mut &giant[..]), Err(FrameError::TooLong { .. })));
    assert!(matches!(receive::<FromAgent>(&mut &[1, 0, 0, 0, 200][..]), Err(FrameError::Malformed(_))));
    let too_much = [&encode(&FromAgent::Done).unwrap()[4..], &[0]].concat();
    assert!(matches!(decode::<FromAgent>(&too_much), Err(FrameError::Malformed(_))));
    assert!(matches!(encode(&ToAgent::Stdin(vec![0; FRAME_MAX])), Err(FrameError::TooLong { .. })));
}

#[test]
fn only_long_messages_are_split() {
    let exec = |bytes: usize| ToAgent::Exec(Exec { arguments: vec!["x".repeat(bytes)], ..Exec::default() });
    assert_eq!(encode_long(&exec(9)).unwrap(), [encode(&exec(9)).unwrap()]);
    let sent = encode_long(&exec(300_000)).unwrap().concat();
    let mut from = &sent[..];
    let ToAgent::Long { bytes } = receive(&mut from).unwrap() else { panic!() };
    let whole = receive_pieces(&mut from, bytes as usize).unwrap();
    assert!(from.is_empty() && decode::<ToAgent>(&whole).unwrap() == exec(300_000));
    // Receiving fails if there is more data than announced, or if another message arrives before the data is complete.
    let pieces = [ToAgent::Data(vec![0; 5]), ToAgent::DataEnd].map(|message| encode(&message).unwrap()).concat();
    for bytes in [4, 6] {
        assert!(matches!(receive_pieces(&mut &pieces[..], bytes), Err(FrameError::Pieces)), "{bytes}");
    }
    assert!(matches!(encode_long(&exec(LONG_MAX)), Err(FrameError::TooLong { .. })));
}

/// The encoding of messages must never change, because users' existing templates contain older agents.
#[test]
fn encodings_are_stable() {
    let exec = Exec { arguments: vec!["a".into()], has_input: true, ..Exec::default() };
    let session = SessionName([43; 16]);
    let close_output = [&[44_u8][..], &session.0[..], &[1][..]].concat();
    let to: [(ToAgent, &[u8]); 22] = [
        (ToAgent::Hello { version: 1 }, &[0, 1]),
        (ToAgent::Exec(exec.clone()), &[4, 1, 1, b'a', 0, 0, 0, 0, 1, 0]),
        (ToAgent::StdinEnd, &[6]),
        (ToAgent::DataEnd, &[12]),
        (ToAgent::Get { path: "/".into() }, &[14, 1, b'/']),
        (ToAgent::Long { bytes: 5 }, &[17, 5]),
        (ToAgent::ExecAsImage(exec), &[19, 1, 1, b'a', 0, 0, 0, 0, 1, 0]),
        (ToAgent::GetSparse { path: "/".into() }, &[20, 1, b'/']),
        (ToAgent::Programs, &[23]),
        (ToAgent::Tell { which: ProgramSelector::Pid(1), what: ProgramAction::Signal(9) }, &[24, 0, 2, 3, 18]),
        (ToAgent::Dial { port: 80 }, &[25, 80]),
        (ToAgent::AskStreaming { bytes: 5 }, &[27, 5]),
        (ToAgent::OomKills, &[28]),
        (ToAgent::Status { pid: 1 }, &[29, 2]),
        (ToAgent::Build(BuildRequest::Unmount), &[30, 3]),
        (ToAgent::FreezeVolumes, &[33]),
        (ToAgent::FinishMounts, &[39]),
        (ToAgent::NameSession(session), &[43; 17]),
        (ToAgent::Control { session, control: Control::CloseOutput }, close_output.as_slice()),
        (ToAgent::DetachVolume { path: "/".into() }, &[46, 1, b'/']),
        (ToAgent::HoldVolumes, &[47]),
        (ToAgent::QuietTime, &[51]),
    ];
    for (message, bytes) in to {
        assert_eq!(&encode(&message).unwrap()[4..], bytes, "{message:?}");
    }
    let from: [(FromAgent, &[u8]); 7] = [
        (FromAgent::Hello { version: 1, phase: Phase::Running }, &[0, 1, 0]),
        (FromAgent::Stdout(vec![7]), &[5, 1, 7]),
        (FromAgent::Exited(Exit::Signal(9)), &[7, 1, 18]),
        (FromAgent::Started { pid: 1 }, &[10, 2]),
        (FromAgent::Overdue, &[12]),
        (FromAgent::OomKills(vec!["a".into()]), &[16, 1, 1, b'a']),
        (FromAgent::QuietFor { milliseconds: 5, has_timer: true }, &[24, 5, 1]),
    ];
    for (message, bytes) in from {
        assert_eq!(&encode(&message).unwrap()[4..], bytes, "{message:?}");
    }
}
