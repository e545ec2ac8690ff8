//! Tests against a scripted server on a private socket, which can disconnect, reject requests or go silent.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use axum::Json;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures_util::stream;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;

use super::*;
use crate::cli::error::CommandError;
use crate::cli::job::attach::{Outputs, follow};
use crate::cli::job::samples;
use api::client::Target;
use api::wire::{ErrorAnswer, ErrorBody, Inputs, Work};

/// Short timeouts that still far exceed the latency of a local socket.
const SHORT: Timeouts =
    Timeouts { submit: Duration::from_secs(20), follow: Duration::from_secs(20), silence: Duration::from_millis(300) };

/// How the scripted server ends a response stream.
#[derive(Clone, Copy)]
enum End {
    Clean,
    Broken,
    Silent,
}

/// Scripted responses for each route, and the requests received.
#[derive(Default)]
struct Script {
    submits: VecDeque<Result<(), (StatusCode, &'static str)>>,
    submitted: Vec<JobRequest>,
    results: VecDeque<(String, End)>,
    from: Vec<(bool, u32)>,
    events: VecDeque<(String, End)>,
    job: Option<JobAnswer>,
}

type Shared = Arc<Mutex<Script>>;

struct Server {
    directory: TempDir,
    script: Shared,
    serving: JoinHandle<()>,
}

impl Server {
    fn start(script: Script) -> Self {
        let (directory, script) = (tempfile::tempdir().unwrap(), Arc::new(Mutex::new(script)));
        let serving = serve(directory.path().join("socket"), &script);
        Self { directory, script, serving }
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join("socket")
    }

    fn client(&self) -> Client {
        Client::new(Target::Socket(self.socket()))
    }

    fn script<R>(&self, reads: impl FnOnce(&mut Script) -> R) -> R {
        reads(&mut self.script.lock().unwrap())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn serve(socket: PathBuf, script: &Shared) -> JoinHandle<()> {
    let routes = Router::new()
        .route("/v1/jobs", post(submitted))
        .route("/v1/jobs/{id}", get(show_job))
        .route("/v1/jobs/{id}/results", get(results))
        .route("/v1/jobs/{id}/events", get(events))
        .route("/v1/jobs/{id}/tasks/{task}/files", get(files))
        .with_state(Arc::clone(script));
    let listener = UnixListener::bind(socket).unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await.unwrap() })
}

fn refused(status: StatusCode, code: &str) -> Response {
    let (message, remedy) = (format!("refused by {code}"), "try again".to_owned());
    let error = ErrorBody { code: code.to_owned(), message, remedy, reason: None, errno: None };
    (status, Json(ErrorAnswer { error })).into_response()
}

fn streamed(text: String, end: End) -> Response {
    let first = stream::iter([Ok(text)]);
    let rest = stream::unfold(end, |end| async move {
        match end {
            End::Clean => None,
            End::Broken => {
                // Pause so that the client receives the data already sent before the stream ends.
                sleep(Duration::from_millis(50)).await;
                Some((Err(io::Error::other("broken off")), End::Clean))
            }
            End::Silent => std::future::pending().await,
        }
    });
    Body::from_stream(futures_util::StreamExt::chain(first, rest)).into_response()
}

async fn submitted(State(script): State<Shared>, Json(request): Json<JobRequest>) -> Response {
    let mut script = script.lock().unwrap();
    script.submitted.push(request);
    match script.submits.pop_front().unwrap() {
        Ok(()) => Json(samples::job(4, 0, 0)).into_response(),
        Err((StatusCode::OK, cut)) => streamed(cut.to_owned(), End::Broken),
        Err((status, code)) => refused(status, code),
    }
}

async fn show_job(State(script): State<Shared>) -> Response {
    match &script.lock().unwrap().job {
        Some(job) => Json(job).into_response(),
        None => refused(StatusCode::NOT_FOUND, "UNKNOWN_JOB"),
    }
}

async fn results(State(script): State<Shared>, Query(query): Query<ResultsQuery>) -> Response {
    let mut script = script.lock().unwrap();
    script.from.push((query.follow, query.from));
    let (text, end) = script.results.pop_front().unwrap_or((String::new(), End::Clean));
    streamed(text, end)
}

async fn events(State(script): State<Shared>) -> Response {
    let (text, end) = script.lock().unwrap().events.pop_front().unwrap_or((String::new(), End::Silent));
    streamed(text, end)
}

async fn files(Path((_, task)): Path<(Uuid, u32)>) -> Response {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(1);
    header.set_mode(0o644);
    builder.append_data(&mut header, "out/number", task.to_string().as_bytes()).unwrap();
    builder.into_inner().unwrap().into_response()
}

fn request() -> JobRequest {
    let work = Work::Exec(vec!["echo".to_owned(), "{index}".to_owned()]);
    JobRequest {
        key: Some("mine".to_owned()),
        env: [("SEED".to_owned(), "{index}".to_owned())].into(),
        ..JobRequest::new("python".to_owned(), Inputs::Count(4), work)
    }
}

fn result(task: u32) -> String {
    format!("{{\"task\":{task},\"is_success\":true,\"status\":0,\"stdout\":\"{task}\\n\",\"unheard_of\":1}}\n")
}

fn event(name: &str, job: &JobAnswer) -> String {
    format!(": alive\n\nevent: {name}\ndata: {}\n\n", serde_json::to_string(job).unwrap())
}

fn job() -> Uuid {
    samples::job(4, 0, 0).job.id
}

#[tokio::test]
async fn submit_is_retried_unchanged() {
    let submits = [
        Err((StatusCode::OK, "{\"job\":")),
        Err((StatusCode::SERVICE_UNAVAILABLE, "NO_QUORUM")),
        Err((StatusCode::GATEWAY_TIMEOUT, "OUTCOME_UNKNOWN")),
        Err((StatusCode::GATEWAY_TIMEOUT, "NO_ANSWER")),
        Err((StatusCode::TOO_MANY_REQUESTS, "BUSY")),
        Ok(()),
    ];
    let server = Server::start(Script { submits: submits.into(), ..Script::default() });
    let answer = submit(&server.client(), &request(), SHORT).await.unwrap();
    assert_eq!(answer.value.job.id, job());
    server.script(|script| assert_eq!(script.submitted, vec![request(); 6], "the same key, the same request"));
}

#[tokio::test]
async fn a_submit_that_is_refused_is_not_sent_again() {
    let submits = [Err((StatusCode::BAD_REQUEST, "BAD_COUNT"))];
    let server = Server::start(Script { submits: submits.into(), ..Script::default() });
    let error = submit(&server.client(), &request(), SHORT).await.unwrap_err();
    assert_eq!((error.code(), server.script(|script| script.submitted.len())), (types::ExitCode::Usage, 1));
    let nowhere = Client::new(Target::Socket(server.directory.path().join("nowhere")));
    let error = submit(&nowhere, &request(), SHORT).await.unwrap_err();
    assert!(matches!(error, CliError::Client(ClientError::NoNode { .. })), "{error}");
}

#[tokio::test]
async fn unknown_outcome_names_the_key() {
    let impatient = Timeouts { submit: Duration::from_millis(250), ..SHORT };
    for (code, is_unknown) in [("OUTCOME_UNKNOWN", true), ("NO_QUORUM", false)] {
        let submits = (0..100).map(|_| Err((StatusCode::SERVICE_UNAVAILABLE, code))).collect();
        let server = Server::start(Script { submits, ..Script::default() });
        let error = submit(&server.client(), &request(), impatient).await.unwrap_err();
        assert_eq!(matches!(error.downcast_ref::<JobError>(), Some(JobError::Unknown { .. })), is_unknown, "{error}");
        if let Some(error) = error.downcast_ref::<JobError>() {
            assert!(error.remedy().contains("--key mine"), "{}", error.remedy());
            assert_eq!(error.exit_code(), types::ExitCode::Unreachable);
        }
        assert!(server.script(|script| script.submitted.len()) > 1);
    }
}

#[tokio::test]
async fn each_result_arrives_once_across_reconnects() {
    let script = Script {
        results: [
            // The results arrive in completion order, and the stream breaks in the middle of a line.
            ([result(2), result(0), "{\"task\":1,\"is_succ".to_owned()].concat(), End::Broken),
            ([result(1), result(2)].concat(), End::Clean),
            // This stream stays silent, although the events say that all tasks have finished.
            (String::new(), End::Silent),
            (result(3).trim_end().to_owned(), End::Clean),
        ]
        .into(),
        events: [(event("progress", &samples::job(4, 4, 0)), End::Silent)].into(),
        ..Script::default()
    };
    let server = Server::start(script);
    let client = server.client();
    let follower = Follower::new(&client, job(), SHORT);
    let mut taken = Vec::new();
    let results = follower.results(4, |line, header| {
        assert_eq!(line, result(header.task).trim_end().as_bytes(), "as the node wrote it");
        taken.push(header.task);
        Ok(())
    });
    tokio::select! {
        results = results => results.unwrap(),
        events = follower.events(|_| {}) => panic!("the events do not end: {events:?}"),
    }
    assert_eq!(taken, [2, 0, 1, 3]);
    server.script(|script| assert_eq!(script.from, [(true, 0), (true, 1), (true, 3), (true, 3)]));
}

#[tokio::test]
async fn results_resume_when_the_node_returns() {
    let server = Server::start(Script { results: [(result(0), End::Broken)].into(), ..Script::default() });
    let (client, script, socket) = (server.client(), Arc::clone(&server.script), server.socket());
    let comes_back = tokio::spawn(async move {
        while script.lock().unwrap().from.is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
        std::fs::remove_file(&socket).unwrap();
        sleep(Duration::from_millis(300)).await;
        script.lock().unwrap().results.push_back((result(1), End::Clean));
        serve(socket, &script).await.unwrap();
    });
    let mut taken = Vec::new();
    let follower = Follower::new(&client, job(), SHORT);
    let took = follower.results(2, |_, header| {
        taken.push(header.task);
        Ok(())
    });
    took.await.unwrap();
    assert_eq!(taken, [0, 1]);
    comes_back.abort();
}

#[tokio::test]
async fn unreachable_job_reports_how_to_reattach() {
    let server = Server::start(Script { results: [(result(0), End::Broken)].into(), ..Script::default() });
    let client = server.client();
    let follower = Follower::new(&client, job(), Timeouts { follow: Duration::from_millis(250), ..SHORT });
    let socket = server.socket();
    let error = follower.results(2, |_, _| {
        std::fs::remove_file(&socket).unwrap();
        Ok(())
    });
    let error = error.await.unwrap_err();
    let Some(error @ JobError::Unreachable { .. }) = error.downcast_ref::<JobError>() else { panic!("{error}") };
    assert_eq!(error.exit_code(), types::ExitCode::Unreachable);
    assert!(error.remedy().contains(&format!("farfork job attach {}", job())), "{}", error.remedy());
}

#[tokio::test]
async fn invalid_or_missing_results_fail() {
    for (text, why) in [("{\"task\":4}\n", "of task 4"), ("no json\n", "a result: ")] {
        let server = Server::start(Script { results: [(text.to_owned(), End::Silent)].into(), ..Script::default() });
        let client = server.client();
        let error = Follower::new(&client, job(), SHORT).results(4, |_, _| Ok(())).await.unwrap_err();
        assert!(
            matches!(error.downcast_ref::<JobError>(), Some(JobError::InvalidResponse { .. }))
                && error.to_string().contains(why),
            "{error}"
        );
    }
    let server = Server::start(Script { job: Some(samples::job(4, 4, 0)), ..Script::default() });
    let client = server.client();
    let error = Follower::new(&client, job(), SHORT).results(u32::MAX, |_, _| Ok(())).await.unwrap_err();
    assert!(matches!(error.downcast_ref::<JobError>(), Some(JobError::InvalidResponse { .. })), "{error}");
    let error = Follower::new(&client, job(), SHORT).results(4, |_, _| Ok(())).await.unwrap_err();
    assert!(matches!(error.downcast_ref::<JobError>(), Some(JobError::Missing { missing: 4, .. })), "{error}");
}

#[tokio::test]
async fn results_so_far_resume_after_a_break() {
    let results = [(result(0), End::Broken), ([result(1), result(3)].concat(), End::Clean)];
    let server = Server::start(Script { results: results.into(), ..Script::default() });
    let client = server.client();
    let mut taken = Vec::new();
    let follower = Follower::new(&client, job(), SHORT);
    let so_far = follower.results_so_far(5, |_, header| {
        taken.push(header.task);
        Ok(())
    });
    so_far.await.unwrap();
    assert_eq!(taken, [0, 1, 3]);
    server.script(|script| assert_eq!(script.from, [(false, 0), (false, 1)]));
}

#[tokio::test]
async fn events_are_read_until_the_job_finishes() {
    let (half, end) = (samples::job(4, 2, 0), samples::job(4, 3, 1));
    let script = Script {
        events: [
            (event("progress", &samples::job(4, 0, 0)), End::Broken),
            (event("progress", &half), End::Silent),
            (event("something", &half), End::Clean),
            ([event("progress", &half), event("end", &end)].concat(), End::Silent),
        ]
        .into(),
        ..Script::default()
    };
    let server = Server::start(script);
    let client = server.client();
    let mut shown = Vec::new();
    let follower = Follower::new(&client, job(), SHORT);
    follower.events(|answer| shown.push(answer.job.counts.succeeded)).await.unwrap();
    assert_eq!(shown, [0, 2, 2, 3]);
}

#[tokio::test]
async fn follow_saves_results_and_files_and_sets_the_exit_code() {
    let with_files = "{\"task\":1,\"is_success\":true,\"files_bytes\":1536}\n".to_owned();
    for (job, code) in [(samples::job(2, 2, 0), 0), (samples::job(2, 1, 1), 5)] {
        let results = [([with_files.clone(), result(0)].concat(), End::Clean)];
        let server = Server::start(Script { results: results.into(), job: Some(job.clone()), ..Script::default() });
        let at = server.directory.path();
        let to = Outputs { results: Some(at.join("results")), files: Some(at.join("files")), allows_cuts: false };
        let followed = follow(&server.client(), &job, to, true, SHORT).await.unwrap();
        assert_eq!(followed, ExitCode::from(code));
        assert_eq!(std::fs::read_to_string(at.join("results")).unwrap(), [with_files.clone(), result(0)].concat());
        assert_eq!(std::fs::read_to_string(at.join("files/1/out/number")).unwrap(), "1");
        assert!(!at.join("files/0").exists(), "task 0 kept no files");
    }
}
