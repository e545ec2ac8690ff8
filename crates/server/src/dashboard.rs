//! The dashboard's files, which are compiled into the program from `dashboard/`.

use axum::Router;
use axum::response::{IntoResponse, Redirect};
use axum::routing::get;

/// The page may load and connect to nothing but its own origin, may not be framed, and cannot turn text into markup.
///
/// Inline styles are allowed because xterm.js computes `style` elements and attributes, and supports no nonce.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../dashboard/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "actions.js",
    "api.js",
    "cluster.js",
    "diff.js",
    "dom.js",
    "emulator.js",
    "format.js",
    "history.js",
    "icon.svg",
    "images.js",
    "index.html",
    "jobs.js",
    "latency.js",
    "lineage.js",
    "machine.js",
    "machines.js",
    "main.js",
    "names.js",
    "nodes.js",
    "shells.js",
    "style.css",
    "templates.js",
    "terminal.js",
    "tree.js",
    "vendor/LICENSE.txt",
    "vendor/addon-fit.mjs",
    "vendor/addon-unicode11.mjs",
    "vendor/xterm.css",
    "vendor/xterm.mjs",
    "volumes.js",
    "widgets.js",
];

/// Returns the routes of the files, which need no authentication.
pub(crate) fn files<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new().route("/dashboard", get(async || Redirect::temporary("/dashboard/")));
    for (name, content) in FILES {
        let kind = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("txt") => "text/plain; charset=utf-8",
            _ => "text/javascript; charset=utf-8",
        };
        let headers = [
            ("content-type", kind),
            ("content-security-policy", POLICY),
            ("cross-origin-opener-policy", "same-origin"),
            ("cross-origin-resource-policy", "same-origin"),
            ("referrer-policy", "same-origin"),
            ("x-content-type-options", "nosniff"),
            ("cache-control", "no-cache"),
        ];
        let path = format!("/dashboard/{}", name.trim_start_matches("index.html"));
        router = router.route(&path, get(async move || (headers, *content).into_response()));
    }
    router
}
