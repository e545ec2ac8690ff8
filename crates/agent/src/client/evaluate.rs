//! Evaluates code in a guest's main process, a long-running interpreter that was started when the template was built.
//! docs/guide/templates.md describes the messages.

use std::collections::BTreeMap;

use crate::protocol::{FromAgent, MAIN_MESSAGE_MAX, ToAgent};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{AgentReceiver, Guest, GuestError};

/// A request to the guest's main process to evaluate code.
#[derive(Serialize)]
struct Request<'a> {
    op: &'static str,
    code: &'a str,
    /// Global variables to define before the code runs, with their values as JSON text. Existing globals are kept.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    variables: BTreeMap<&'a str, &'a str>,
    /// Whether the agent streams output, so that the main process need not collect it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stream: bool,
}

/// The main process's response to an evaluation request.
#[derive(Debug, Deserialize)]
pub struct Evaluated {
    /// Whether no exception was raised.
    pub ok: bool,
    /// The value that the code evaluated to.
    #[serde(default)]
    pub value: Option<String>,
    /// Standard output that the main process has collected itself.
    #[serde(default)]
    pub stdout: String,
    /// Standard error that the main process has collected itself.
    #[serde(default)]
    pub stderr: String,
    /// One-line description of the exception.
    #[serde(default)]
    pub error: String,
    /// The exception's traceback.
    #[serde(default)]
    pub traceback: String,
}

impl Evaluated {
    /// Parses a response. Its stdout and stderr are removed from the result and passed to `output(is_stderr, bytes)`.
    ///
    /// # Errors
    /// [`GuestError::Unexpected`] if it is not a response to an evaluation.
    pub fn parse(response: &[u8], mut output: impl FnMut(bool, &[u8])) -> Result<Self, GuestError> {
        let mut evaluated: Self = serde_json::from_slice(response).map_err(|_| GuestError::Unexpected)?;
        for (is_stderr, text) in [(false, &mut evaluated.stdout), (true, &mut evaluated.stderr)] {
            if !text.is_empty() {
                output(is_stderr, std::mem::take(text).as_bytes());
            }
        }
        Ok(evaluated)
    }
}

impl<S: AsyncRead + AsyncWrite> Guest<S> {
    /// Evaluates code, after defining `variables` (names with JSON values) as globals. Output is passed to `output(is_stderr,
    /// bytes)` as it is written. Older agents deliver all output at the end.
    ///
    /// # Errors
    /// [`GuestError`] if the request is too large, the main process fails, or the connection closes.
    pub async fn evaluate(
        &mut self,
        code: &str,
        variables: &[(&str, &str)],
        mut output: impl FnMut(bool, &[u8]),
    ) -> Result<Evaluated, GuestError> {
        self.start_evaluation(code, variables).await?;
        let response = self.receiver.main_response(&mut output).await?;
        Evaluated::parse(&response, output)
    }

    /// Performs the sending half of [`Guest::evaluate`]; call [`AgentReceiver::main_response`] for the response. Returns
    /// whether the agent accepts [`ToAgent::Signal`] while the code runs.
    ///
    /// # Errors
    /// [`GuestError`] if the request is too large or the connection closes.
    pub async fn start_evaluation(&mut self, code: &str, variables: &[(&str, &str)]) -> Result<bool, GuestError> {
        if self.capabilities().await?.streaming {
            self.send_request(&Request { op: "eval", code, variables: variables.iter().copied().collect(), stream: true })
                .await?;
            return Ok(true);
        }

        let plain = |code| Request { op: "eval", code, variables: BTreeMap::new(), stream: false };
        let assignments = super::old_agents::assignments(code, variables);
        for assignment in &assignments {
            self.send_request(&plain(assignment)).await?;
            // Ignore the result: if the assignment failed, the user's code fails when it reads the variable.
            self.receiver.main_response(|_, _| ()).await?;
        }
        self.send_request(&plain(code)).await?;
        Ok(false)
    }

    async fn send_request(&mut self, request: &Request<'_>) -> Result<(), GuestError> {
        let body = serde_json::to_vec(request).expect("a request serializes to JSON");
        if body.len() > MAIN_MESSAGE_MAX {
            return Err(GuestError::Refused(format!("the code and its input exceed {MAIN_MESSAGE_MAX} bytes")));
        }
        let bytes = u32::try_from(body.len()).expect("at most 1 MiB");
        self.sender.send(&if request.stream { ToAgent::AskStreaming { bytes } } else { ToAgent::Ask { bytes } }).await?;
        self.sender.send_data(&body).await
    }
}

impl<S: AsyncRead> AgentReceiver<S> {
    /// Receives the response of the main process, and passes output that comes before it to `output(is_stderr, bytes)`.
    ///
    /// # Errors
    /// [`GuestError`] if the main process fails, the response is invalid, or the connection closes.
    pub async fn main_response(&mut self, mut output: impl FnMut(bool, &[u8])) -> Result<Vec<u8>, GuestError> {
        let bytes = loop {
            match self.receive().await? {
                FromAgent::Stdout(piece) => output(false, &piece),
                FromAgent::Stderr(piece) => output(true, &piece),
                FromAgent::Reply { bytes } => break bytes,
                _ => return Err(GuestError::Unexpected),
            }
        };
        self.main_reply(bytes).await
    }

    /// Receives the response that a [`FromAgent::Reply`] has announced.
    ///
    /// # Errors
    /// [`GuestError`] if the response is invalid, or the connection closes.
    pub async fn main_reply(&mut self, bytes: u32) -> Result<Vec<u8>, GuestError> {
        let len = usize::try_from(bytes).ok().filter(|len| *len <= MAIN_MESSAGE_MAX).ok_or(GuestError::Unexpected)?;
        let mut response = Vec::new();
        while response.len() < len {
            let FromAgent::Data(piece) = self.receive().await? else { return Err(GuestError::Unexpected) };
            response.extend(piece);
        }
        if response.len() == len { Ok(response) } else { Err(GuestError::Unexpected) }
    }
}
