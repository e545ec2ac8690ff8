//! Fuzz targets, like [`node::fuzzing`], for the job data that other nodes and guests send: payloads, outputs and archives.

use std::collections::BTreeMap;

use agent::protocol::FRAME_MAX;
use control::state::{JobId, Outcome};
use node::fuzzing::Target;
use types::{Epoch, NodeId};
use uuid::Uuid;

use crate::collect::add_all;
use crate::keeper::Copies;
use crate::outputs::{Attempt, Record};
use crate::payload::{Inputs, OUTPUT_BYTES, Options, Payload, TaskContext, Work};

/// All targets of this module.
pub const TARGETS: [Target; 3] = [("job_payload", payload), ("job_outputs", outputs), ("kept_files", files)];

/// Decodes a job payload from another node. An accepted payload must be within the size limits, and filling in its placeholders
/// must not panic.
pub fn payload(bytes: &[u8]) {
    let Ok(payload) = Payload::decode(bytes) else { return };
    assert_eq!(Payload::decode(&payload.encode()).as_ref(), Ok(&payload));
    let _ = payload.check();
    let last = u32::try_from(payload.inputs.count()).expect("the task count was checked") - 1;
    for task in [0, last] {
        let context = TaskContext { job: "", task, attempt: 0 };
        if let Ok(exec) = payload.exec(context) {
            let bytes: usize = exec.arguments.iter().map(String::len).sum();
            assert!(bytes <= FRAME_MAX);
        }
        let _ = payload.eval(context);
    }
}

/// Decodes copies of outputs from another node.
pub fn outputs(bytes: &[u8]) {
    if let Ok(copies) = Copies::decode(bytes, node()) {
        assert!(copies.records.iter().all(|(of, _)| of.node == node()));
        let again = postcard::to_vec(&copies).expect("serialization cannot fail");
        assert_eq!(Copies::decode(&again, node()).expect("re-encoded copies decode").records, copies.records);
    }
}

/// Repacks a tar archive from a guest. The result must be within the size limit, and must have no path that leads outside the
/// directory where it is unpacked.
pub fn files(bytes: &[u8]) {
    const LIMIT: u64 = 4096;
    let mut kept = tar::Builder::new(Vec::new());
    if add_all(&mut kept, bytes, "/a/b", LIMIT).is_err() {
        return;
    }
    let kept = kept.into_inner().expect("writing to memory cannot fail");
    for entry in tar::Archive::new(&kept[..]).entries().expect("the archive is at its start") {
        let entry = entry.expect("what was written can be read");
        let path = entry.path().expect("the entry has a valid path").into_owned();
        assert!(path.components().all(|part| matches!(part, std::path::Component::Normal(_))), "{}", path.display());
        assert!(entry.size() <= LIMIT);
    }
}

fn node() -> NodeId {
    NodeId::from_uuid(Uuid::max())
}

/// Returns seeds for the corpora: the target, the seed's name, and bytes that the target accepts.
///
/// # Panics
/// Never: the seeds are constants.
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let of = |work, inputs, env: &[(&str, &str)]| Payload {
        work,
        inputs,
        env: env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<BTreeMap<_, _>>(),
        workdir: None,
        user: None,
        files: Vec::new(),
        outputs: vec!["/tmp/out".to_owned()],
        output_limit: OUTPUT_BYTES,
        limit_bytes: Some(64 << 20),
        task_deadline_ms: Some(1000),
        options: Options::default(),
        task_numbers: Vec::new(),
        rate_limits: Default::default(),
        volumes: Vec::new(),
    };
    let exec = Work::Exec(vec!["cmd".to_owned(), "{index}".to_owned(), "{input.a}".to_owned()]);
    let list = Inputs::List(vec!["x".to_owned(), r#"{"a":1}"#.to_owned()]);
    let outcome = Outcome::Exited(0);
    let of_try = Attempt { job: JobId(Uuid::max()), task: 7, epoch: Epoch(9), node: node() };
    let copies = Copies { records: vec![(of_try, Record::ended(outcome, Some("what".to_owned()), 1, 7))] };
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(2);
    header.set_mode(0o644);
    archive.append_data(&mut header, "result", &b"hi"[..]).expect("writing to memory cannot fail");
    vec![
        ("job_payload", "exec", of(exec, list, &[("A", "{input}")]).encode()),
        ("job_payload", "eval", of(Work::Eval("6 * {index}".to_owned()), Inputs::Count(300), &[]).encode()),
        ("job_outputs", "one", postcard::to_vec(&copies).expect("serialization cannot fail")),
        ("kept_files", "file", archive.into_inner().expect("writing to memory cannot fail")),
    ]
}
