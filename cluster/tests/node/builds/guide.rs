//! The SWE-bench-style job of docs/guide/evaluations.md, run as the page has it.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::{Images, shell};
use crate::cluster::stage::Cluster;
use crate::linux;
use crate::support::{CliOutput, PROGRAM};

const GUIDE: &str = include_str!("../../../../docs/guide/evaluations.md");

#[test]
fn real_swe_bench_style_job_applies_each_patch_in_its_own_image() {
    let (images, mut cluster) = (Images::start(false), Cluster::unstarted("guide", 1));
    cluster.node_args = vec![linux::cpu()];
    if cluster.is_isolated() {
        cluster.run_in(0, || images.registry.listen_here());
    }
    let (cluster, work) = (cluster.joined(1), images.work.path());
    // Each image has a project whose test wants another answer than its code gives.
    let [parser, cache] = ["17", "4"].map(|answer| {
        let project = r#"mkdir -p "$1/project"; cd "$1/project"; echo 'ANSWER = "wrong"' >code_under_test.py
            printf '#!/bin/sh\npython3 -c "import code_under_test as c; assert c.ANSWER == %s"\n' "$1" >run-tests.sh
            chmod +x run-tests.sh; tar -cf ../layer.tar --owner 0 --group 0 -C .. project"#;
        shell(work, project, &[answer]);
        let layer = fs::read(work.join(answer).join("layer.tar")).unwrap();
        images.push_debian(answer, &[&layer], &json!({ "WorkingDir": "/project" }))
    });
    let task = |id: &str, image: &str, answer: u32| {
        let change = format!("@@ -1 +1 @@\n-ANSWER = \"wrong\"\n+ANSWER = {answer}  # it's $(not) `run`\n");
        let patch = format!("--- a/code_under_test.py\n+++ b/code_under_test.py\n{change}");
        format!("{}\n", json!({ "id": id, "image": image, "patch": patch }))
    };
    let tasks = [task("parser-17", &parser, 17), task("cache-4", &cache, 4), task("cache-wrong", &cache, 17)];
    fs::write(work.join("tasks.jsonl"), tasks.concat()).unwrap();

    let script = GUIDE.split("```").find_map(|block| block.strip_prefix("sh\n").filter(|block| block.contains("tasks.jsonl")));
    let path = format!("{}:{}", Path::new(PROGRAM).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-c", script.unwrap()]).current_dir(work).env("PATH", path).env("FARFORK_SOCKET", &cluster.node(0).socket);
    let said = CliOutput::of(command.output().unwrap());
    let mut lines: Vec<&str> = said.out.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["cache-4\ttrue", "cache-wrong\tfalse", "parser-17\ttrue"], "{said:?}");
}
