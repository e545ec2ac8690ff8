//! The guest agent of the [fake engine](super::fake). It speaks the first revision of the agent protocol and implements a few
//! built-in programs.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use agent::protocol::{Exit, FRAME_MAX, Failed, FrameError, FromAgent, PIECE, Phase, ToAgent, VERSION, receive, send};
use types::Reason;

/// Makes the machine exit with the given reason.
pub(super) type Crash = Box<dyn Fn(Reason) + Send>;

/// Serves requests until the host disconnects.
pub(super) fn serve(mut stream: UnixStream, crash: &Crash) {
    let mut is_greeted = false;
    while let Ok(message) = receive::<ToAgent>(&mut stream) {
        let responded = match message {
            ToAgent::Hello { .. } if is_greeted => {
                let message = "a second Hello is no request".to_owned();
                send(&mut stream, &FromAgent::Failed(Failed { message, errno: 0 }))
            }
            message => respond(&mut stream, message, crash),
        };
        if responded.is_err() {
            return;
        }
        is_greeted = true;
    }
}

fn respond(stream: &mut UnixStream, message: ToAgent, crash: &Crash) -> Result<(), FrameError> {
    match message {
        ToAgent::Hello { .. } => send(stream, &FromAgent::Hello { version: VERSION, phase: Phase::Running }),
        ToAgent::Exec(exec) => {
            let words: Vec<&str> = exec.arguments.iter().map(String::as_str).collect();
            run(stream, &words, crash)
        }
        ToAgent::Ask { bytes } => {
            let mut request = Vec::new();
            while request.len() < bytes as usize {
                let ToAgent::Data(piece) = receive(stream)? else { return Err(FrameError::Gone) };
                request.extend(piece);
            }
            let asked: serde_json::Value = serde_json::from_slice(&request).unwrap_or_default();
            let reply = serde_json::json!({ "ok": true, "value": asked["code"], "stdout": "" }).to_string();
            send(stream, &FromAgent::Reply { bytes: u32::try_from(reply.len()).expect("as short as the request") })?;
            reply.as_bytes().chunks(PIECE).try_for_each(|piece| send(stream, &FromAgent::Data(piece.to_vec())))
        }
        ToAgent::Put { .. } => {
            while matches!(receive(stream)?, ToAgent::Data(_)) {}
            send(stream, &FromAgent::Done)
        }
        ToAgent::Get { path } => {
            let mut archive = tar::Builder::new(Vec::new());
            let name = path.rsplit('/').next().unwrap_or("file");
            let mut header = tar::Header::new_gnu();
            header.set_size(path.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, name, path.as_bytes()).map_err(FrameError::Io)?;
            let archive = archive.into_inner().map_err(FrameError::Io)?;
            archive.chunks(PIECE).try_for_each(|piece| send(stream, &FromAgent::Data(piece.to_vec())))?;
            send(stream, &FromAgent::Done)
        }
        _ => send(stream, &FromAgent::Done),
    }
}

/// Runs a built-in program.
///
/// | program | effect |
/// |---|---|
/// | `echo WORD...` | prints the words |
/// | `sleep MS` | sleeps for this many milliseconds |
/// | `exit N` | exits with this status |
/// | `flood BYTES` | prints this many bytes |
/// | `binary` | prints invalid UTF-8 |
/// | `crash REASON` | makes the machine exit |
fn run(stream: &mut UnixStream, words: &[&str], crash: &Crash) -> Result<(), FrameError> {
    let number = words.get(1).and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
    let status = match words[0] {
        "true" => 0,
        "false" => 1,
        "exit" => i32::try_from(number).unwrap_or(i32::MAX),
        "echo" => {
            send(stream, &FromAgent::Stdout(format!("{}\n", words[1..].join(" ")).into_bytes()))?;
            0
        }
        "sleep" => {
            std::thread::sleep(Duration::from_millis(number));
            0
        }
        "flood" => {
            let mut left = number;
            while left > 0 {
                let some = left.min(FRAME_MAX as u64 / 2);
                send(stream, &FromAgent::Stdout(vec![b'x'; usize::try_from(some).expect("32 KiB")]))?;
                left -= some;
            }
            0
        }
        "binary" => {
            send(stream, &FromAgent::Stdout(vec![0xFF, 0xFE, b'\n']))?;
            send(stream, &FromAgent::Stderr(b"text\n".to_vec()))?;
            0
        }
        "crash" => {
            let reason = words.get(1).and_then(|code| code.parse::<Reason>().ok());
            crash(reason.unwrap_or(Reason::GuestPanic));
            return Err(FrameError::Gone);
        }
        other => {
            let failed = Failed { message: format!("starting {other}: No such file or directory"), errno: 2 };
            return send(stream, &FromAgent::Failed(failed));
        }
    };
    send(stream, &FromAgent::Exited(Exit::Status(status)))
}
