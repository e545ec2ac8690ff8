//! Examples for the API reference, in section order. An example is a `console` block that runs with the other examples of the
//! manual, unless it needs a second node or a file that does not exist.

/// Example commands for an API operation.
pub(super) struct Example {
    /// The OpenAPI operation ID.
    pub(super) operation: &'static str,
    pub(super) commands: &'static [&'static str],
    pub(super) runs: bool,
}

const fn runs(operation: &'static str, commands: &'static [&'static str]) -> Example {
    Example { operation, commands, runs: true }
}

const fn shown(operation: &'static str, commands: &'static [&'static str]) -> Example {
    Example { operation, commands, runs: false }
}

/// Commands that run before the first example. They start a one-node cluster with a template.
pub(super) const SETUP: [&str; 3] = [
    "farfork cluster init --name node-1 --advertise 127.0.0.1:7117",
    "farfork node --listen 127.0.0.1:7117 &",
    "farfork template build base --ram 64MiB",
];

/// Shell function that the examples use to send requests.
pub(super) const ASK: &str =
    "ask() { curl --silent --show-error --unix-socket /run/farfork/farfork.sock \"http://node$1\" \"${@:2}\" | jq; }";

pub(super) const SECTIONS: [(&str, &[Example]); 14] = [
    (
        "Machines",
        &[
            runs("machines_fork", &["ask /v1/forks -d '{\"from\":{\"template\":\"base\"},\"count\":2}'"]),
            runs("machines_list", &["ask /v1/machines"]),
            runs("machines_show", &["machine=$(ask /v1/machines | jq -r '.machines[0].id')", "ask /v1/machines/$machine"]),
            runs("machines_branch", &["ask /v1/machines/$machine/branch -d '{\"count\":1}' | jq '.children | map(.id)'"]),
            shown(
                "machines_connect",
                &["curl --include --no-buffer --unix-socket /run/farfork/farfork.sock -X POST -H 'Connection: upgrade' \\\n  \
                   -H 'Upgrade: farfork-agent/1' http://node/v1/machines/$machine/agent"],
            ),
            runs(
                "machines_set_lifetime",
                &["ask /v1/machines/$machine/lifetime -d '{\"lifetime_ms\":600000}' | jq .machine.ends_unix_ms"],
            ),
            runs("machines_page_out", &["ask /v1/machines/$machine/page-out -X POST | jq .usage.paged_out_bytes"]),
            runs("machines_pause", &["ask /v1/machines/$machine/pause -X POST"]),
            runs("machines_list_paused", &["ask /v1/paused | jq '.machines | map(.id)'"]),
            runs("machines_resume", &["ask /v1/paused/$machine/resume -X POST"]),
            runs(
                "machines_resume_machine",
                &["ask /v1/machines/$machine/pause -X POST | jq .lifecycle", "ask /v1/machines/$machine/resume -X POST"],
            ),
            runs(
                "machines_snapshot",
                &["ask /v1/machines/$machine/snapshot -d '{\"name\":\"now\"}' | jq .name", "ask /v1/templates/now -X DELETE"],
            ),
            shown("machines_start", &["ask /v1/machines/$machine/start -X POST"]),
            shown("machines_open_disk", &["ask /v1/machines/$machine/disk -X POST | jq .id"]),
            runs("machines_kill_one", &["ask /v1/machines/$machine -X DELETE"]),
            runs("machines_kill", &["ask /v1/machines/kill -d '{\"all\":true}'"]),
        ],
    ),
    (
        "Programs and files",
        &[
            runs(
                "programs_exec",
                &[
                    "machine=$(ask /v1/forks -d '{\"from\":{\"template\":\"base\"}}' | jq -r '.children[0].id')",
                    "ask /v1/machines/$machine/exec -d '{\"command\":[\"echo\",\"hello\"]}'",
                ],
            ),
            shown("programs_eval", &["ask /v1/machines/$machine/eval -d '{\"code\":\"6 * 7\"}'"]),
            runs("programs_write_file", &["echo 42 | ask \"/v1/machines/$machine/files?path=/srv/answer\" --upload-file -"]),
            runs("programs_read_file", &["ask \"/v1/machines/$machine/files?path=/srv/answer\""]),
            runs(
                "programs_list_directory",
                &["ask \"/v1/machines/$machine/directory?path=/srv\" | jq '.entries | map(.path)'"],
            ),
            runs(
                "programs_remove_file",
                &["ask \"/v1/machines/$machine/files?path=/srv/answer\" -X DELETE", "ask /v1/machines/$machine -X DELETE"],
            ),
            shown(
                "programs_terminal",
                &[
                    "websocat --binary --header \"Authorization: Bearer $token\" wss://node-1:7443/v1/machines/$machine/terminal",
                ],
            ),
        ],
    ),
    (
        "Templates",
        &[
            runs("templates_list", &["ask /v1/templates"]),
            runs("templates_show", &["ask /v1/templates/base"]),
            shown(
                "templates_build",
                &[
                    "ask /v1/templates -d '{\"name\":\"py\",\"memory_bytes\":201326592,\"kernel\":\"/srv/vmlinux\",\"initrd\":\"/srv/initrd\",\n  \
                   \"rootfs\":\"/srv/python.ext4\",\"main\":\"python3 /usr/lib/farfork/main.py json\"}'",
                ],
            ),
            shown("templates_derive", &["ask /v1/templates/py/derive -d '{\"name\":\"app\",\"warm\":\"mkdir /srv\"}'"]),
            shown("templates_build_in_cluster", &["ask /v1/builds -d '{\"from\":{\"image\":\"docker://python:3.13-slim\"}}'"]),
            runs("templates_prune", &["ask /v1/builds/prune -X POST"]),
            runs(
                "templates_export",
                &["curl --silent --unix-socket /run/farfork/farfork.sock http://node/v1/templates/base/archive > base.img"],
            ),
            runs("templates_import", &["ask /v1/templates/copy/archive --upload-file base.img"]),
            shown(
                "templates_push",
                &["ask /v1/templates/base/push -d '{\"to\":\"docker://registry.example.com/team/base:1\"}'"],
            ),
            shown(
                "templates_pull",
                &["ask /v1/templates/pulled/pull -d '{\"from\":\"docker://registry.example.com/team/base:1\"}'"],
            ),
            runs("templates_content", &["ask /v1/templates/base/content"]),
            runs("templates_remove", &["ask /v1/templates/copy -X DELETE"]),
        ],
    ),
    (
        "Images",
        &[
            runs("images_list", &["ask /v1/images"]),
            runs("images_show", &["image=$(ask /v1/images | jq -r '.images[0].id')", "ask /v1/images/$image"]),
            runs("images_extents", &["ask /v1/images/$image/extents | jq keys"]),
            runs("images_digest", &["ask /v1/images/$image/digest -X POST"]),
            runs("images_save", &["ask /v1/images/$image/save -d '{\"name\":\"warm\"}'"]),
            runs("images_load", &["ask /v1/images/load -d '{\"name\":\"warm\"}'"]),
            runs("images_remove", &["ask /v1/images/name:warm -X DELETE"]),
        ],
    ),
    (
        "Store",
        &[
            runs("store_usage", &["ask /v1/store | jq '.tenants[].images | map(.name) | min'"]),
            runs("store_objects", &["ask /v1/store/objects | jq '.objects | map(.kind) | unique'"]),
            runs("store_collect", &["ask /v1/store/gc -X POST"]),
            runs("store_scrub", &["ask /v1/store/scrub -X POST"]),
            runs("cluster_create_backup", &["ask /v1/backups -d '{\"to\":{\"url\":\"/tmp/backups\"}}' | jq .backup.missing"]),
            runs(
                "cluster_restore_backup",
                &["ask /v1/backups/restore -d '{\"from\":{\"url\":\"/tmp/backups\"}}' | jq .restored"],
            ),
        ],
    ),
    (
        "Volumes",
        &[
            runs("volumes_create", &["tar -c -C /etc passwd | ask '/v1/volumes/data?size_bytes=1073741824' --upload-file -"]),
            runs("volumes_list", &["ask /v1/volumes | jq '.volumes | map(.name)'"]),
            runs("volumes_show", &["ask /v1/volumes/data | jq .writer"]),
            runs(
                "volumes_export_volume",
                &["curl --silent --unix-socket /run/farfork/farfork.sock http://node/v1/volumes/data/archive > data.volume"],
            ),
            runs("volumes_import_volume", &["ask /v1/volumes/copy/archive --upload-file data.volume | jq .name"]),
            runs(
                "volumes_attach",
                &[
                    "writer=$(ask /v1/forks -d '{\"from\":{\"template\":\"base\"}}' | jq -r '.children[0].id')",
                    "ask /v1/machines/$writer/volumes/attach -d '{\"volumes\":[{\"name\":\"data\",\"path\":\"/data\"}]}' | jq .machine.volumes",
                ],
            ),
            runs(
                "volumes_detach",
                &[
                    "ask /v1/machines/$writer/volumes/detach -d '{\"paths\":[\"/data\"]}' | jq .machine.id",
                    "ask /v1/machines/$writer -X DELETE",
                ],
            ),
            runs("volumes_remove", &["ask /v1/volumes/data -X DELETE | jq .name"]),
        ],
    ),
    (
        "Private networks",
        &[
            runs("networks_create", &["ask /v1/networks/backend -X PUT -d '{\"is_internal\": true}' | jq .is_internal"]),
            runs("networks_list", &["ask /v1/networks | jq '.networks | map(.name)'"]),
            shown(
                "networks_set",
                &["ask /v1/machines/db/networks -d '{\"networks\":[{\"name\":\"backend\",\"aliases\":[\"store\"]}]}'"],
            ),
            shown(
                "networks_branch_group",
                &["ask /v1/networks/backend/branch -d '{\"count\":2}' | jq '.copies | map(.network)'"],
            ),
            shown("networks_pause_group", &["ask /v1/networks/backend/pause -X POST"]),
            shown("networks_resume_group", &["ask /v1/networks/backend/resume -d '{}'"]),
            shown("networks_move_group", &["ask /v1/networks/backend/move -d '{\"to\":\"node-2\"}'"]),
            shown("networks_checkpoint_group", &["ask /v1/networks/backend/checkpoint -d '{\"message\":\"seeded\"}'"]),
            shown("networks_roll_back_group", &["ask /v1/networks/backend/rollback -d '{}'"]),
            shown("networks_snapshot_group", &["ask /v1/networks/backend/snapshot -d '{\"name\":\"seeded\"}'"]),
            runs("networks_list_snapshots", &["ask /v1/network-snapshots"]),
            shown("networks_fork_snapshot", &["ask /v1/network-snapshots/seeded/fork -d '{}'"]),
            shown("networks_remove_snapshot", &["ask /v1/network-snapshots/seeded -X DELETE"]),
            runs("networks_kill_group", &["ask /v1/networks/backend/kill -X POST"]),
            runs("networks_remove", &["ask /v1/networks/backend -X DELETE | jq .name"]),
        ],
    ),
    (
        "History",
        &[
            runs(
                "history_checkpoint",
                &[
                    "machine=$(ask /v1/forks -d '{\"from\":{\"template\":\"base\"}}' | jq -r '.children[0].id')",
                    "ask /v1/machines/$machine/checkpoint -d '{\"message\":\"fresh\"}' | jq '{id, message}'",
                ],
            ),
            runs(
                "history_diff",
                &[
                    "child=$(ask /v1/machines/$machine/branch -d '{}' | jq -r '.children[0].id')",
                    "farfork exec $child -- sh -c 'echo hello > /root/note'",
                    "ask /v1/diffs -d '{\"new\":\"'$child'\",\"patch\":true}'",
                ],
            ),
            runs(
                "history_merge",
                &["ask /v1/merges -d '{\"source\":\"'$child'\",\"into\":\"'$machine'\"}' | jq '.is_applied, .conflicts'"],
            ),
            runs("history_claim", &["ask /v1/machines/$child/claims -d '{\"key\":\"welcome-mail\"}'"]),
            runs("history_adopt", &["ask /v1/machines/$machine/adopt -d '{\"child\":\"'$child'\"}' | jq .machine.id"]),
            runs("history_roll_back", &["ask /v1/machines/$machine/rollback -d '{}' | jq .checkpoint.message"]),
            runs("history_show", &["ask /v1/histories/$machine | jq '.events | map(.kind)'"]),
            shown("history_move_machine", &["ask /v1/machines/$machine/move -d '{\"to\":\"node-2\"}'"]),
            runs(
                "history_remove_checkpoint",
                &[
                    "checkpoint=$(ask /v1/histories/$machine | jq -r '.checkpoints[0].id')",
                    "ask /v1/checkpoints/$checkpoint -X DELETE | jq .message",
                    "ask /v1/machines/$machine -X DELETE",
                ],
            ),
        ],
    ),
    (
        "Jobs",
        &[
            runs(
                "jobs_submit",
                &[
                    "ask /v1/jobs -d '{\"template\":\"base\",\"inputs\":{\"count\":2},\"work\":{\"exec\":[\"sh\",\"-c\",\"echo $FARFORK_TASK\"]},\n  \"outputs\":[\"/etc/hostname\"]}'",
                ],
            ),
            runs("jobs_list", &["ask /v1/jobs"]),
            runs(
                "jobs_events",
                &[
                    "job=$(ask /v1/jobs | jq -r '.jobs[0].id')",
                    "curl --silent --no-buffer --unix-socket /run/farfork/farfork.sock http://node/v1/jobs/$job/events | grep event",
                ],
            ),
            runs("jobs_show", &["ask /v1/jobs/$job"]),
            runs("jobs_results", &["ask /v1/jobs/$job/results"]),
            runs("jobs_task", &["ask /v1/jobs/$job/tasks/1"]),
            runs("jobs_log", &["ask /v1/jobs/$job/tasks/1/log", "ask /v1/jobs/$job/tasks/1/log | jq -r .stdout | base64 -d"]),
            runs(
                "jobs_files",
                &["curl --silent --unix-socket /run/farfork/farfork.sock http://node/v1/jobs/$job/tasks/1/files | tar -t"],
            ),
            runs("jobs_cancel", &["ask /v1/jobs/$job/cancel -X POST | jq .job.is_ended"]),
            runs("jobs_remove", &["ask /v1/jobs/$job -X DELETE"]),
        ],
    ),
    (
        "Cluster",
        &[
            runs("cluster_show", &["ask /v1/cluster"]),
            runs(
                "events_follow",
                &[
                    "curl --silent --unix-socket /run/farfork/farfork.sock 'http://node/v1/events?after=0&follow=false&type=machine.started,machine.ended' | sed -n 's/^data: //p' | jq -r .type | sort -u",
                ],
            ),
            runs("cluster_node", &["ask /v1/nodes/node-1"]),
            runs("cluster_explain", &["ask '/v1/explain/base?count=3'"]),
            runs("cluster_token", &["ask /v1/cluster/tokens -d '{\"name\":\"node-2\"}' | jq .expires_in_s"]),
            runs("cluster_add_pool", &["ask /v1/cluster/pools -d '{\"name\":\"spot\"}' | jq '.token[:8]'"]),
            runs("cluster_pools", &["ask /v1/cluster/pools"]),
            runs("cluster_remove_pool", &["ask /v1/cluster/pools/spot -X DELETE"]),
            runs("cluster_change", &["ask /v1/nodes/node-1/cordon -X POST", "ask /v1/nodes/node-1/uncordon -X POST"]),
            shown("cluster_remove", &["ask /v1/nodes/node-2 -X DELETE"]),
        ],
    ),
    (
        "Users",
        &[
            runs("users_whoami", &["ask /v1/whoami"]),
            runs(
                "users_add",
                &["ask /v1/users -d '{\"name\":\"ann\",\"level\":\"submit\",\"tenant\":\"team-7\"}' | jq 'del(.token)'"],
            ),
            runs("users_list", &["ask /v1/users"]),
            runs("users_remove", &["ask /v1/users/ann -X DELETE"]),
        ],
    ),
    (
        "Quotas, usage and secrets",
        &[
            runs("tenants_set_quota", &["ask /v1/quotas/team-7 -X PUT -d '{\"machines\":200}'"]),
            runs("tenants_set_permissions", &["ask /v1/permissions/team-7 -X PUT -d '{\"submit_builds\":true}'"]),
            runs("tenants_list_quotas", &["ask /v1/quotas | jq '.tenants[] | select(.tenant == \"team-7\")'"]),
            runs("tenants_usage", &["ask '/v1/usage?tenant=default' | jq '.rows[0] | keys'"]),
            runs(
                "tenants_set_secret",
                &["ask /v1/secrets/llm -X PUT -d '{\"value\":\"example-key\",\"hosts\":[\"api.example.com\"]}'"],
            ),
            runs("tenants_list_secrets", &["ask /v1/secrets | jq '.secrets | map(.name)'"]),
            runs("tenants_remove_secret", &["ask /v1/secrets/llm -X DELETE | jq .name"]),
            runs("tenants_change_records", &["ask /v1/records -d '{\"changes\":[{\"key\":\"app/lock\",\"new\":\"a\"}]}'"]),
            runs("tenants_list_records", &["ask '/v1/records?prefix=app/'"]),
        ],
    ),
    (
        "Trust between nodes",
        &[
            runs("trust_own", &["ask /v1/trust/own | jq 'del(.pem)'"]),
            shown("trust_add", &["ask /v1/trust -d \"$(jq --null-input --rawfile pem node-2.pem '{certificate: $pem}')\""]),
            runs("trust_list", &["ask /v1/trust"]),
            shown("trust_remove", &["ask /v1/trust/9e7d44c9 -X DELETE"]),
        ],
    ),
    (
        "The node itself",
        &[
            runs("node_show", &["ask /v1/node"]),
            runs("node_list", &["ask '/v1/audit?limit=1'"]),
            runs(
                "node_metrics",
                &["curl --silent --unix-socket /run/farfork/farfork.sock http://node/metrics | grep '^farfork_images'"],
            ),
            runs("node_openapi", &["ask /v1/openapi.json | jq .info.title"]),
        ],
    ),
];
