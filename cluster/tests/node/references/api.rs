//! Generates docs/reference/api.md from the OpenAPI document. The output of its examples is kept from the existing page: the
//! test of the manual's examples checks and updates it against the real program.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::http::Method;
use node::TrustStore;
use serde_json::{Map, Value};
use server::{Limits, openapi_json, who_may};

use super::examples::{ASK, Example, SECTIONS, SETUP};
use super::{number, plain, table, title};
use crate::manual::Page;

pub(super) fn page(before: &str) -> String {
    let api: Value = serde_json::from_str(&openapi_json()).unwrap();
    let printed: BTreeMap<String, Vec<String>> =
        Page::parse(before).steps.into_iter().map(|step| (step.command, step.expected)).collect();
    let mut operations = operations(&api);
    let mut text = title("HTTP API", "docs/openapi.json and cluster/tests/node/references");
    SETUP.iter().for_each(|command| text.push_str(&format!("<!-- setup: {command} -->\n")));
    text.push('\n');
    text.push_str(&INTRODUCTION.replace("ASK", ASK));
    text.push_str(&limits());
    for (section, examples) in SECTIONS {
        text.push_str(&format!("## {section}\n\n"));
        for example in examples {
            let found = operations.remove(example.operation);
            let operation = found.unwrap_or_else(|| panic!("unknown operation {}", example.operation));
            text.push_str(&operation.section());
            text.push_str(&block(example, &printed));
        }
    }
    assert!(operations.is_empty(), "operations without an example: {:?}", operations.keys());
    text.push_str(&types(&api));
    text.trim_end().to_owned() + "\n"
}

struct Operation<'a> {
    method: Method,
    path: &'a str,
    said: &'a Value,
}

/// Returns the operations by their IDs.
fn operations(api: &Value) -> BTreeMap<&str, Operation<'_>> {
    let paths = api["paths"].as_object().unwrap().iter();
    let all = paths.flat_map(|(path, methods)| {
        methods.as_object().unwrap().iter().map(move |(method, said)| {
            let method = method.to_uppercase().parse().unwrap();
            (said["operationId"].as_str().unwrap(), Operation { method, path, said })
        })
    });
    all.collect()
}

impl Operation<'_> {
    fn section(&self) -> String {
        let Self { method, path, said } = self;
        let text_of = |value: &Value| value.as_str().map(|text| plain(&text.replace('\n', " "))).unwrap_or_default();
        let mut text = format!("### `{method} {path}`\n\n{}. {}\n\n", text_of(&said["summary"]), text_of(&said["description"]));
        let mut rows = vec![("Level".to_owned(), who_may(method, path).to_owned())];
        for parameter in said["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap();
            let place = parameter["in"].as_str().unwrap();
            rows.push((format!("`{name}` ({place})"), text_of(&parameter["description"])));
        }
        if let Some(content) = said["requestBody"]["content"].as_object() {
            rows.push(("Body".to_owned(), body(content)));
        }
        let responses = said["responses"].as_object().unwrap().iter().filter(|(status, _)| !status.ends_with("XX"));
        for (status, response) in responses {
            let content = response["content"].as_object().map(|content| format!(": {}", body(content))).unwrap_or_default();
            rows.push((format!("Response {status}"), format!("{}{content}", text_of(&response["description"]))));
        }
        rows.iter().for_each(|(what, said)| text.push_str(&format!("- {what}: {said}\n")));
        text.replace(". \n", ".\n") + "\n"
    }
}

/// Describes the body of a request or response.
fn body(content: &Map<String, Value>) -> String {
    let each = content.iter().map(|(kind, of)| match of["schema"]["$ref"].as_str() {
        Some(schema) => link(schema),
        None => format!("`{kind}`"),
    });
    each.collect::<Vec<_>>().join(", ")
}

fn link(schema: &str) -> String {
    let name = schema.rsplit('/').next().unwrap();
    format!("[{name}](#{})", name.to_lowercase())
}

/// Formats an example as a Markdown code block. `printed` maps each command to its output in the existing page.
fn block(example: &Example, printed: &BTreeMap<String, Vec<String>>) -> String {
    if !example.runs {
        return format!("```sh\n{}\n```\n\n", example.commands.join("\n"));
    }
    let mut text = "```console\n".to_owned();
    for command in example.commands {
        text.push_str(&format!("$ {command}\n"));
        printed.get(*command).into_iter().flatten().for_each(|line| text.push_str(&format!("{line}\n")));
    }
    text + "```\n\n"
}

/// Documents all schemas, sorted by name.
fn types(api: &Value) -> String {
    let mut text = "## Types\n\nFields of requests that are not marked *required* may be omitted; responses omit fields that do not apply, \
                    or set them to `null`.\n\n"
        .to_owned();
    for (name, schema) in api["components"]["schemas"].as_object().unwrap() {
        text.push_str(&format!("### {name}\n\n{}\n\n", described(schema)));
        let is_request = name.ends_with("Request");
        let required: BTreeSet<&str> = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        let mut rows = Vec::new();
        for (field, of) in schema["properties"].as_object().into_iter().flatten() {
            let mark = if is_request && required.contains(field.as_str()) { ", *required*" } else { "" };
            rows.push((format!("`{field}`"), format!("{}{mark}. {}", kind(of), described(of))));
        }
        for one in schema["oneOf"].as_array().into_iter().flatten() {
            for (field, of) in one["properties"].as_object().into_iter().flatten() {
                rows.push((format!("`{field}`"), format!("{}. {}", kind(of), described(of))));
            }
        }
        if schema["oneOf"].is_array() {
            text.push_str("An object with one of these fields:\n\n");
        }
        if !rows.is_empty() {
            text.push_str(&table(["field", "meaning"], rows));
        }
    }
    text
}

/// Returns the description of a type or field, which may be nested in a `oneOf`.
fn described(of: &Value) -> String {
    let within = of["oneOf"].as_array().and_then(|kinds| kinds.first()).map(|first| &first["description"]);
    let text = of["description"].as_str().or(within.and_then(Value::as_str)).unwrap_or_default();
    plain(&text.replace('\n', " "))
}

/// Returns the type of a field.
fn kind(of: &Value) -> String {
    if let Some(schema) = of["$ref"].as_str() {
        return link(schema);
    }
    if let Some(kinds) = of["oneOf"].as_array() {
        return kind(&kinds[0]);
    }
    let name = of["type"].as_str().or_else(|| of["type"][0].as_str()).unwrap_or("any value");
    match name {
        "array" => format!("array of {}", kind(&of["items"])),
        "object" if of["additionalProperties"].is_object() => {
            format!("object with values of type {}", kind(&of["additionalProperties"]))
        }
        name => name.to_owned(),
    }
}

fn limits() -> String {
    let Limits { connections_max, body_bytes_max, read_timeout, write_deadline, calls_max, queued_max, .. } = Limits::default();
    let mib = |bytes: usize| format!("{} MiB", bytes >> 20);
    let seconds = |time: Duration| format!("{} s", time.as_secs());
    let rows = [
        ("children or IDs in one request", number(node::service::COUNT_MAX), "400"),
        ("nodes that hold an image, in one request", number(node::peers::HOLDERS_MAX), "400"),
        ("nodes that a node trusts outside a cluster", number(TrustStore::NODES_MAX), "409"),
        ("tenants that such a node is trusted with", number(TrustStore::TENANTS_MAX), "400"),
        ("body of a request", mib(body_bytes_max), "413"),
        (
            "body of a job, or of `exec`",
            format!("{}; four are read at a time", mib(server::extract::LARGE_BODY_BYTES_MAX)),
            "413; others wait",
        ),
        ("head of a request", "16 KiB".to_owned(), "431"),
        ("time for the head of a request, and again for its body", seconds(read_timeout), "408, or the connection is closed"),
        ("time for which a client may read nothing of its response", seconds(write_deadline), "the connection is closed"),
        ("time for another node to fork", "60 s, and 1 s for each child".to_owned(), "504"),
        (
            "open connections, for the socket and for HTTPS each",
            format!("`--max-connections`; by default at least {}", number(connections_max)),
            "others wait",
        ),
        ("concurrent requests of each kind: changes, reads, and requests from other nodes", number(calls_max), "others wait"),
        ("queued requests of each of these kinds", number(queued_max), "429"),
        ("machines that have ended and are still listed", number(node::registry::ENDED_MAX), "the oldest are dropped"),
    ];
    let mut text = "## Limits\n\n| what | limit | beyond it |\n|---|---|---|\n".to_owned();
    rows.iter().for_each(|(what, limit, beyond)| text.push_str(&format!("| {what} | {limit} | {beyond} |\n")));
    text + "\n"
}

const INTRODUCTION: &str = r#"HTTP/1.1 with JSON, over a node's Unix socket and, in a cluster, over HTTPS. Any node serves requests for the whole cluster; only the list of images is limited to the node that receives the request. The machine-readable description is
[openapi.json](../openapi.json), which a node also serves at `/v1/openapi.json`; clients can be generated from it.

The examples below send requests to a node's socket as root, and format the responses with `jq`:

```console
$ ASK
```

## Connect

| | over the socket | over HTTPS |
|---|---|---|
| address | `/run/farfork/farfork.sock`; for a user other than root `$XDG_RUNTIME_DIR/farfork/farfork.sock` | as set by `farfork node --https ADDRESS:PORT` |
| who may connect | the user who runs the node, root, and those of `--allow-uid`. The kernel identifies the user; refused connections are logged | [users of the cluster](../guide/users.md): those with a token (`Authorization: Bearer TOKEN`) or a client certificate |
| rights | `admin` of all tenants | the user's level and tenant |
| refused with | 403 `FORBIDDEN` | 401 `UNAUTHORIZED` if the user is not known, 403 `FORBIDDEN` if the route needs a higher level. 404 for anything that belongs to another tenant |

Each route below names the level that it needs. `read` may list and show, `submit` may also fork, run and kill machines, `admin` may also change templates and images.

## Requests and responses

- **Versions.** All paths begin with `/v1`. Within it fields, routes and error codes are only ever added: skip fields that you do not know. Requests with unknown fields are refused.
- **IDs** may be shortened to their last 4 or more hex digits. An image can also be named by its digest, which is the same on every node.
- **Units.** Fields ending in `_bytes` are in bytes, in `_us` in microseconds, in `_ms` in milliseconds, in `_s` in seconds, in `_unix_ms` in milliseconds since 1970.
- **Errors** have a code, a message and a remedy; [errors](errors.md) lists the codes.
- **Batches.** A request for several machines gets status 200 if at least one was forked or killed; `failures` has an error for each of the others. If none was, the response is the
  first error, and nothing is left behind.
- **A client that disconnects** does not cancel a request that has started: it runs to completion, and its machines are listed. Requests that are still queued are dropped. There are three exceptions: `exec` kills its program, `eval` interrupts its code, and a fork stops waiting for room.
- **Retries.** 429 and 503 carry `Retry-After`. After 504 it is not known whether the request was carried out. A job has a `key`, under which it is accepted once however often it is sent.
- **Lists** are not paginated, except the audit log, which takes `after` and `limit`.
- **Streams.** A job's results and the streamed output of programs are JSON objects, one per line; events are [server-sent events](https://html.spec.whatwg.org/multipage/server-sent-events.html).
- **Content types** of requests are ignored.

Children that were forked `on` a node outside the cluster are listed by that node alone; the response has its ID and address in `on`. Only admins of all tenants may name such a
node. That node lets this one fork only images of the tenants for which it trusts this node.

"#;
