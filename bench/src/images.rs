//! Gets images onto a node, and makes them hot. A node opens a stored image lazily, and fills in its RAM from the second child on.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use store::archive::Export;
use store::{Limits, Store};
use types::Tenant;

use crate::daemon::Daemon;
use crate::failover::eventually;
use crate::http;

/// Writes an image to a file in the format of `farfork template export`.
pub(crate) fn export(image: &vm::Image, file: &Path) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let store = Store::open(directory.path(), Limits::default())?;
    let stored = vm::image::save(image, store.hold(&Tenant::default_tenant())?, |_, _| {})?;
    std::io::copy(&mut Export::new(stored)?, &mut File::create(file)?)?;
    Ok(())
}

/// Imports an exported image, unless the node already has one of that name. Returns the image's ID once it is hot.
pub(crate) fn load(node: &mut Daemon, name: &str, file: &Path) -> Result<String> {
    let stored = node.request("GET", "/v1/images", "")?;
    let image = if stored["stored"].as_array().into_iter().flatten().any(|stored| stored["name"] == name) {
        node.request("POST", "/v1/images/load", &json!({ "name": name }).to_string())?
    } else {
        let (mut file, mut connection) = (File::open(file)?, node.connect()?);
        let length = file.metadata()?.len();
        write!(connection, "PUT /v1/templates/{name}/archive HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n")?;
        std::io::copy(&mut file, &mut connection)?;
        http::json(&http::response(&mut connection)?)?["image"].clone()
    };
    let id = image["id"].as_str().context("the response has no image ID")?.to_owned();
    make_hot(node, &json!({"from": {"image": id}}))?;
    Ok(id)
}

/// Sends a fork request twice, waits until the image's RAM is filled in, and kills the children. They must run on `node`.
pub(crate) fn make_hot(node: &mut Daemon, fork: &Value) -> Result<()> {
    let mut children = Vec::new();
    for _ in 0..2 {
        let forked = node.request("POST", "/v1/forks", &fork.to_string())?;
        let id = forked["children"][0]["id"].as_str().with_context(|| format!("the fork returned no child: {forked}"))?;
        children.push(format!("/v1/machines/{id}"));
    }
    eventually("the image is hot", || {
        let shown = node.request("GET", &children[1], "")?;
        let residency = &shown["residency"];
        ensure!(residency.is_object() && residency["failed"].is_null(), "cannot fill in the image: {shown}");
        // A stored image always counts as settled. It has the time only once it is filled in, and no faults if it was never closed.
        let is_filled = residency["settled_after_us"].is_u64() || residency["faults"] == 0;
        Ok((residency["is_settled"] == true && is_filled).then_some(()))
    })?;
    children.iter().try_for_each(|child| node.request("DELETE", child, "").map(drop))
}
