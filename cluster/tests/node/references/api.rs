//! docs/reference/api.md, of the description of the API. What its examples print is kept from the page as it is: the test of the
//! manual's examples holds it against the real program, and writes it.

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
            let operation = found.unwrap_or_else(|| panic!("no operation {}", example.operation));
            text.push_str(&operation.section());
            text.push_str(&block(example, &printed));
        }
    }
    assert!(operations.is_empty(), "without an example: {:?}", operations.keys());
    text.push_str(&types(&api));
    text.trim_end().to_owned() + "\n"
}

struct Operation<'a> {
    method: Method,
    path: &'a str,
    said: &'a Value,
}

/// By their ids.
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
            rows.push((format!("Answer {status}"), format!("{}{content}", text_of(&response["description"]))));
        }
        rows.iter().for_each(|(what, said)| text.push_str(&format!("- {what}: {said}\n")));
        text.replace(". \n", ".\n") + "\n"
    }
}

/// What a request or an answer is made of.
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

/// An example, with what it printed before.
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

/// All types of bodies, by name.
fn types(api: &Value) -> String {
    let mut text = "## Types\n\nFields of requests that are not marked *required* may be left out; answers leave out fields that do not apply, \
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

/// The description of a type or field, which may stand within.
fn described(of: &Value) -> String {
    let within = of["oneOf"].as_array().and_then(|kinds| kinds.first()).map(|first| &first["description"]);
    let text = of["description"].as_str().or(within.and_then(Value::as_str)).unwrap_or_default();
    plain(&text.replace('\n', " "))
}

/// What kind of value a field has.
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
    let Limits { connections_max, body_bytes_max, read_deadline, write_deadline, calls_max, queued_max, .. } =
        Limits::default();
    let mib = |bytes: usize| format!("{} MiB", bytes >> 20);
    let seconds = |time: Duration| format!("{} s", time.as_secs());
    let rows = [
        ("children or ids in one request", number(node::service::COUNT_MAX), "400"),
        ("nodes that hold an image, in one request", number(node::peers::HOLDERS_MAX), "400"),
        ("nodes that a node trusts outside a cluster", number(TrustStore::NODES_MAX), "409"),
        ("tenants that such a node is trusted with", number(TrustStore::TENANTS_MAX), "400"),
        ("body of a request", mib(body_bytes_max), "413"),
        (
            "body of a job",
            format!("{}; four are read at a time", mib(server::extract::LARGE_BODY_BYTES_MAX)),
            "413; others wait",
        ),
        ("head of a request", "16 KiB".to_owned(), "431"),
        ("time for the head of a request, and again for its body", seconds(read_deadline), "408, or the connection is closed"),
        ("time in which a client reads nothing of its answer", seconds(write_deadline), "the connection is closed"),
        ("time for another node to fork", "60 s, and 1 s for each child".to_owned(), "504"),
        ("connections at a time, over the socket and over HTTPS each", number(connections_max), "others wait"),
        (
            "requests at a time that change something, that only read, and that come from other nodes: each",
            number(calls_max),
            "others wait",
        ),
        ("requests that wait, of each of these kinds", number(queued_max), "429"),
        ("machines that have ended and are still listed", number(node::registry::ENDED_MAX), "the oldest are forgotten"),
    ];
    let mut text = "## Limits\n\n| what | limit | beyond it |\n|---|---|---|\n".to_owned();
    rows.iter().for_each(|(what, limit, beyond)| text.push_str(&format!("| {what} | {limit} | {beyond} |\n")));
    text + "\n"
}

const INTRODUCTION: &str = r#"HTTP/1.1 with JSON, over a node's Unix socket and, in a cluster, over HTTPS. Any node answers for the whole cluster; only images and templates are those of the node that is asked. The machine-readable description is
[openapi.json](../openapi.json), which a node also serves at `/v1/openapi.json`; clients can be generated from it.

The examples below ask a node over its socket as root, and format the answers with `jq`:

```console
$ ASK
```

## Connect

| | over the socket | over HTTPS |
|---|---|---|
| address | `/run/farfork/farfork.sock`; of a user other than root `$XDG_RUNTIME_DIR/farfork/farfork.sock` | what `farfork node --https ADDRESS:PORT` says |
| who may ask | the user who runs the node, root, and those of `--allow-uid`. The kernel says who connects; those who are refused are logged | [users of the cluster](../guide/users.md): those with a token (`Authorization: Bearer TOKEN`) or a client certificate |
| rights | `admin` of all tenants | the user's level and tenant |
| refused with | 403 `FORBIDDEN` | 401 `UNAUTHORIZED` if the user is not known, 403 `FORBIDDEN` if the route needs a higher level. What belongs to another tenant does not exist: 404 |

Each route below names the level that it needs. `read` may list and show, `submit` may also fork, run and end machines, `admin` may also change templates and images.

## Requests and answers

- **Versions.** All paths begin with `/v1`. Within it fields, routes and error codes are only ever added: skip fields that you do not know. Requests with unknown fields are refused.
- **Ids** may be shortened to an ending of 4 hex digits or more. An image also goes by its digest, which is the same on every node.
- **Units.** Fields ending in `_bytes` are in bytes, in `_us` in microseconds, in `_ms` in milliseconds, in `_s` in seconds, in `_unix_ms` in milliseconds since 1970.
- **Errors** have a code, a message and a remedy; [errors](errors.md) lists the codes.
- **Several at once.** A request for several machines is answered with 200 if at least one was forked or ended; `failures` has an error for each of the others. If none was, the answer is the
  first error, and nothing is left behind.
- **A client that disconnects** stops nothing that has begun: it goes on to its end, and its machines are listed. Requests still waiting for their turn are dropped.
- **Sending again.** 429 and 503 carry `Retry-After`. After 504 it is not known whether the request was carried out. A job has a `key`, under which it is accepted once however often it is sent.
- **Lists** come whole, but for the audit log, which takes `after` and `limit`.
- **Streams.** A job's results are JSON objects, one a line; its events are [server-sent events](https://html.spec.whatwg.org/multipage/server-sent-events.html).
- **Content types** of requests are not looked at.

Children that were forked `on` a node outside the cluster are listed by that node alone; the answer has its id and address in `on`. Only admins of all tenants may name such a
node. It lets this node fork images of the tenants that it trusts it with.

"#;
