//! MCP's transport on standard input and output, with one JSON value on each line.
//!
//! The library's own transport lacks two things: batches, which revision 2025-03-26 of the protocol requires, and responses that
//! take long after the input has ended, as in `echo REQUEST | farfork mcp`.

use std::collections::VecDeque;
use std::time::Duration;

use rmcp::model::{ClientJsonRpcMessage, ClientNotification, JsonRpcMessage, RequestId, ServerJsonRpcMessage};
use rmcp::transport::Transport;
use rmcp::{ErrorData, RoleServer};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader, Split, Stdin};
use tokio::sync::mpsc::UnboundedSender;

use crate::cli::error::CliError;
use crate::cli::output::print;

/// Interval between checks whether the client has gone, once its input has ended.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(200);
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

pub(super) struct Stdio {
    lines: Split<BufReader<Stdin>>,
    /// Messages of the last line that the server has not taken yet.
    received: VecDeque<ClientJsonRpcMessage>,
    unanswered: Vec<Line>,
    /// Ends the session when a stream fails.
    report_failure: UnboundedSender<CliError>,
}

/// An input line with requests. Their responses are sent together, and in the same order.
struct Line {
    is_batch: bool,
    responses: Vec<Response>,
}

enum Response {
    Awaited(RequestId),
    Ready(Box<ServerJsonRpcMessage>),
}

impl Response {
    fn message(&self) -> Option<&ServerJsonRpcMessage> {
        match self {
            Self::Awaited(_) => None,
            Self::Ready(message) => Some(message),
        }
    }
}

impl Stdio {
    pub(super) fn new(report_failure: UnboundedSender<CliError>) -> Self {
        let lines = BufReader::new(tokio::io::stdin()).split(b'\n');
        Self { lines, received: VecDeque::new(), unanswered: Vec::new(), report_failure }
    }

    fn accept(&mut self, line: &[u8]) {
        let (is_batch, values) = match serde_json::from_slice(line.trim_prefix(BYTE_ORDER_MARK)) {
            Ok(Value::Array(values)) if !values.is_empty() => (true, values),
            Ok(value) => (false, vec![value]),
            Err(_) => {
                return self.write(&ServerJsonRpcMessage::error(ErrorData::parse_error("the line is not JSON", None), None));
            }
        };

        let mut line = Line { is_batch, responses: Vec::new() };
        for value in values {
            match ClientJsonRpcMessage::deserialize(&value) {
                Ok(message) => {
                    if let JsonRpcMessage::Request(request) = &message {
                        line.responses.push(Response::Awaited(request.id.clone()));
                    }
                    self.received.push_back(message);
                }
                Err(_) if is_never_answered(&value) => {}
                Err(_) => {
                    let error = ErrorData::invalid_request("the message is not a valid JSON-RPC 2.0 request", None);
                    let id = RequestId::deserialize(&value["id"]).ok();
                    line.responses.push(Response::Ready(Box::new(ServerJsonRpcMessage::error(error, id))));
                }
            }
        }

        self.unanswered.push(line);
        self.write_complete_lines();
    }

    /// Records that a request has its response, or was cancelled and gets none.
    fn settle(&mut self, id: &RequestId, response: Option<ServerJsonRpcMessage>) {
        let is_awaited = |response: &Response| matches!(response, Response::Awaited(awaited) if awaited == id);
        let found = self.unanswered.iter_mut().find_map(|line| Some((line.responses.iter().position(is_awaited)?, line)));
        let Some((position, line)) = found else { return };

        match response {
            Some(message) => line.responses[position] = Response::Ready(Box::new(message)),
            None => drop(line.responses.remove(position)),
        }
        self.write_complete_lines();
    }

    fn write_complete_lines(&mut self) {
        let is_complete = |line: &mut Line| line.responses.iter().all(|response| response.message().is_some());
        let complete: Vec<Line> = self.unanswered.extract_if(.., is_complete).collect();

        for line in complete {
            let messages: Vec<&ServerJsonRpcMessage> = line.responses.iter().filter_map(Response::message).collect();
            match &messages[..] {
                [] => {}
                [only] if !line.is_batch => self.write(only),
                all => self.write(&all),
            }
        }
    }

    fn write(&self, message: &impl Serialize) {
        let line = serde_json::to_string(message).expect("messages serialize to JSON") + "\n";
        if let Err(error) = print(line.as_bytes()) {
            self.fail(error);
        }
    }

    fn fail(&self, error: CliError) {
        // Without a receiver, the session is ending already.
        let _ = self.report_failure.send(error);
    }
}

impl Transport<RoleServer> for Stdio {
    type Error = !;

    fn send(&mut self, message: ServerJsonRpcMessage) -> impl Future<Output = Result<(), !>> + Send + 'static {
        let id = match &message {
            JsonRpcMessage::Response(response) => Some(response.id.clone()),
            JsonRpcMessage::Error(error) => error.id.clone(),
            JsonRpcMessage::Request(_) | JsonRpcMessage::Notification(_) => None,
        };
        match id {
            Some(id) => self.settle(&id, Some(message)),
            None => self.write(&message),
        }
        std::future::ready(Ok(()))
    }

    /// The server drops this future whenever it has something to send, and calls it again.
    async fn receive(&mut self) -> Option<ClientJsonRpcMessage> {
        while self.received.is_empty() {
            match self.lines.next_segment().await {
                Ok(Some(line)) if line.trim_ascii().is_empty() => {}
                Ok(Some(line)) => self.accept(&line),
                Ok(None) if self.unanswered.is_empty() => return None,
                // The end of the input alone does not mean that the client has gone: it may be waiting for the responses.
                Ok(None) => {
                    output_closed().await;
                    self.fail(CliError::Closed);
                    return None;
                }
                Err(error) => {
                    self.fail(CliError::Runtime(error));
                    return None;
                }
            }
        }

        let message = self.received.pop_front()?;
        if let JsonRpcMessage::Notification(notification) = &message
            && let ClientNotification::CancelledNotification(cancelled) = &notification.notification
            && let Some(id) = &cancelled.params.request_id
        {
            self.settle(id, None);
        }
        Some(message)
    }

    async fn close(&mut self) -> Result<(), !> {
        Ok(())
    }
}

/// Returns whether a message is a notification or a response.
fn is_never_answered(message: &Value) -> bool {
    let has = |field: &str| message.get(field).is_some();
    if has("method") { !has("id") } else { has("result") || has("error") }
}

/// Returns once nothing can read the standard output any more.
async fn output_closed() {
    let is_closed = || {
        let stdout = std::io::stdout();
        // Errors and hangups are reported even if no event is requested.
        let mut descriptors = [PollFd::new(&stdout, PollFlags::empty())];
        poll(&mut descriptors, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).is_ok_and(|ready| ready > 0)
    };
    while !is_closed() {
        tokio::time::sleep(OUTPUT_POLL_INTERVAL).await;
    }
}
