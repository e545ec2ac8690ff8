//! Task output, output files, and how results report them.

use serde_json::json;

use super::{check, counts, ended, fakes, job, results, show, submit, submit_ok, with};
use crate::support::eventually;

#[test]
fn every_task_has_its_output_and_run_details() {
    let cluster = fakes("jobs-a");
    let node = cluster.node(1);
    let id = submit_ok(node, &job(300, &["echo", "{index}", "of", "300"]));
    let last = ended(node, &id);
    assert_eq!(counts(&last), [0, 0, 300, 0], "{last}");
    assert_eq!(last["reasons"], json!({}));
    let on: u64 = last["nodes"].as_array().unwrap().iter().map(|node| node["succeeded"].as_u64().unwrap()).sum();
    assert_eq!(on, 300, "{last}");
    // Every node returns all results.
    for at in 0..3 {
        let task_results = results(cluster.node(at), &id);
        check(&task_results, 300, |task, result| {
            result["stdout"] == format!("{task} of 300\n") && result["is_success"] == true
        });
        assert!(
            task_results.iter().all(|result| result["run"]["machine"].is_string() && result["run"]["attempt"] == 0),
            "{task_results:?}"
        );
    }
    let again = node.http("DELETE", &format!("/v1/jobs/{id}"), b"");
    assert_eq!(again.status, 200, "{again:?}");
    node.http("GET", &format!("/v1/jobs/{id}"), b"").refused(404, "UNKNOWN_JOB");
}

#[test]
fn results_report_exit_status_output_and_crashes() {
    let cluster = fakes("jobs-b");
    let node = cluster.node(2);
    let programs =
        ["true", "exit 7", "missing", "binary", "flood 5000000", "crash OOM", "crash CPU_UNSUPPORTED", "echo hi {index}"];
    for (number, program) in programs.iter().enumerate() {
        let words: Vec<&str> = program.split(' ').collect();
        let request = with(job(2, &words), json!({ "name": format!("job {number}"), "retries": 0, "outputs": ["/out"] }));
        let id = submit_ok(node, &request);
        let last = ended(node, &id);
        let result = &results(node, &id)[1];
        println!("{program}: {result}");
        let is_right = match number {
            0 => result["is_success"] == true && result["status"] == 0,
            1 => result["status"] == 7 && last["reasons"] == json!({ "EXIT": 2 }),
            2 => result["status"] == 127 && result["detail"].as_str().unwrap().contains("No such file"),
            3 => result["stdout_base64"] == "//4K" && result["stderr"] == "text\n" && result["stdout"].is_null(),
            4 => {
                result["stdout"].as_str().unwrap().len() == 1 << 20
                    && result["cut_bytes"] == 5_000_000 - (1 << 20)
                    && result["status"] == 0
            }
            5 => {
                result["reason"] == "OOM"
                    && result["status"].is_null()
                    && last["reasons"] == json!({ "OOM": 2 })
                    && result["detail"].as_str().unwrap().ends_with("/out is not kept: the machine was lost")
            }
            // This failure is reported as KVM_INTERNAL, because the Raft log may hold only reasons that older nodes can decode.
            6 => result["reason"] == "KVM_INTERNAL" && last["reasons"] == json!({ "KVM_INTERNAL": 2 }),
            _ => result["stdout"] == "hi 1\n",
        };
        assert!(is_right, "{program}: {result} {last}");
    }
}

#[test]
fn tasks_get_inputs_transfer_files_and_evaluate_code() {
    let cluster = fakes("jobs-c");
    let node = cluster.node(0);
    // These inputs are too large for the Raft log, so nodes store them separately.
    let inputs: Vec<String> = (0..500).map(|number| json!({ "shard": number, "pad": "x".repeat(40) }).to_string()).collect();
    let request = with(
        job(1, &["echo", "{input.shard}", "{literal:input.nothing}"]),
        json!({ "inputs": { "list": inputs }, "outputs": ["/tmp/result"], "files": "bm8gYXJjaGl2ZQ==" }),
    );
    let id = submit_ok(node, &request);
    ended(node, &id);
    let task_results = results(node, &id);
    check(&task_results, 500, |task, result| {
        result["stdout"] == format!("{task} {{input.nothing}}\n")
            && result["input"] == inputs[task as usize].as_str()
            && result["files_bytes"].as_u64().unwrap() > 512
    });
    let files = node.http("GET", &format!("/v1/jobs/{id}/tasks/499/files"), b"");
    assert!(files.status == 200 && files.body.starts_with("tmp/result\0"), "{files:?}");
    let eval = with(job(3, &[]), json!({ "work": { "eval": "6 * {index}" } }));
    let id = submit_ok(node, &eval);
    ended(node, &id);
    check(&results(node, &id), 3, |task, result| result["value"] == format!("6 * {task}"));
}

#[test]
fn resubmitted_job_is_deduplicated_and_can_be_followed_and_cancelled() {
    let cluster = fakes("jobs-d");
    let node = cluster.node(0);
    let request =
        with(job(40, &["sleep", "600000"]), json!({ "key": "nightly 7", "max_parallel": 10, "outputs": ["/tmp/so-far"] }));
    let id = submit_ok(node, &request);
    assert_eq!(submit_ok(cluster.node(1), &request), id);
    submit(cluster.node(2), &with(request.clone(), json!({ "max_parallel": 11 }))).refused(409, "REFUSED");
    eventually("ten tasks are placed", || show(node, &id).is_some_and(|job| counts(&job) == [30, 10, 0, 0]));
    let waiting = show(node, &id).unwrap();
    assert_eq!(waiting["why_waiting"], json!(["as many as max_parallel allows are placed: 10"]));
    node.http("DELETE", &format!("/v1/jobs/{id}"), b"").refused(409, "REFUSED");
    let task = node.http("GET", &format!("/v1/jobs/{id}/tasks/39"), b"").json();
    assert_eq!((&task["state"], &task["attempt"]), (&json!("waiting"), &json!(0)), "{task}");
    eventually("ten tasks run", || {
        let job = show(node, &id).unwrap_or_default();
        job["nodes"].as_array().into_iter().flatten().filter_map(|node| node["here"]["running"].as_u64()).sum::<u64>() == 10
    });
    let cancelled = node.http("POST", &format!("/v1/jobs/{id}/cancel"), b"");
    assert_eq!(counts(&cancelled.json()), [0, 0, 0, 40], "{cancelled:?}");
    // The files of the tasks that ran are available immediately, through any node.
    let task_results = results(cluster.node(1), &id);
    let with_files: Vec<_> = task_results.iter().filter(|result| result["files_bytes"].is_u64()).collect();
    assert_eq!(with_files.len(), 10, "{task_results:?}");
    assert!(with_files.iter().all(|result| result["detail"] == "the job was cancelled"), "{task_results:?}");
    let files = cluster.node(2).http("GET", &format!("/v1/jobs/{id}/tasks/{}/files", with_files[0]["task"]), b"");
    assert!(files.status == 200 && files.body.starts_with("tmp/so-far\0"), "{files:?}");
    eventually("no machine is left running", || {
        (0..3).all(|at| cluster.node(at).json(&["node", "ls"])["nodes"].is_array() && cluster.node(at).machines().is_empty())
    });
    check(&results(node, &id), 40, |_, result| result["reason"] == "KILLED");
    eventually("the event counts no task as failed", || {
        let events = node.cli(&["events", "--no-follow", "--type", "job.finished", "--output", "json"]).out;
        events.contains("0 succeeded, 0 failed, 40 cancelled")
    });
}
