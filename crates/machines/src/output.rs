//! The output of programs and evaluations, and how it is put into a JSON response.

use api::wire::{Encoding, EvalAnswer, ExecAnswer};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use membership::OperationError;
use node::NodeError;
use tokio::sync::mpsc;

/// Maximum size of each output in a response that is not streamed.
const COLLECTED_BYTES_MAX: usize = 8 << 20;

/// The output of a program or an evaluation, and then its result. Dropping the receiver kills or interrupts it.
pub type Outputs = mpsc::Receiver<Result<Output, OperationError>>;

/// An item of [`Outputs`].
#[derive(Debug)]
pub enum Output {
    /// Bytes of standard output (0) or standard error (1).
    Bytes(usize, Vec<u8>),
    /// The program has exited, or has started in the background.
    Exit(ExecAnswer),
    /// The evaluation has finished.
    Result(EvalAnswer),
}

/// The result of a program or an evaluation, with its output.
#[derive(Debug, serde::Serialize)]
#[serde(untagged)]
pub enum Collected {
    /// The result of a program.
    Exit(ExecAnswer),
    /// The result of an evaluation.
    Result(EvalAnswer),
}

/// Waits for the result, and keeps the first `max_bytes` of each output.
///
/// # Errors
/// Fails if the machine ends first.
pub async fn collect(mut outputs: Outputs, encoding: Encoding, max_bytes: Option<u64>) -> Result<Collected, OperationError> {
    let max_bytes = max_bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX).min(COLLECTED_BYTES_MAX);
    let (mut collected, mut truncated) = ([Vec::new(), Vec::new()], false);
    let texts = |collected: [Vec<u8>; 2]| collected.map(|bytes| encode(&bytes, encoding));
    loop {
        match outputs.recv().await.ok_or(NodeError::Panicked)?? {
            Output::Bytes(stream, bytes) => {
                let kept = bytes.len().min(max_bytes - collected[stream].len());
                collected[stream].extend(&bytes[..kept]);
                truncated |= kept < bytes.len();
            }
            Output::Exit(exit) => {
                let [stdout, stderr] = texts(collected);
                return Ok(Collected::Exit(ExecAnswer { stdout, stderr, truncated, ..exit }));
            }
            Output::Result(result) => {
                let [stdout, stderr] = texts(collected);
                return Ok(Collected::Result(EvalAnswer { stdout, stderr, truncated, ..result }));
            }
        }
    }
}

/// Encodes bytes as a JSON string's content.
#[must_use]
pub fn encode(bytes: &[u8], encoding: Encoding) -> String {
    match encoding {
        Encoding::Text => String::from_utf8_lossy(bytes).into_owned(),
        Encoding::Base64 => STANDARD.encode(bytes),
    }
}

/// Decodes a request's `stdin`.
pub(crate) fn decode(input: &str, encoding: Encoding) -> Result<Vec<u8>, OperationError> {
    match encoding {
        Encoding::Text => Ok(input.into()),
        Encoding::Base64 => STANDARD.decode(input).map_err(|_| OperationError::Invalid("`stdin` is not base64".to_owned())),
    }
}
