//! Generates the pages in `docs/reference` from the code: the clap definitions, the OpenAPI description, and the documentation
//! of error codes, metrics and file formats. The test fails if a page is out of date; `FARFORK_UPDATE=1` regenerates the pages.

mod api;
mod cli;
mod errors;
mod examples;
mod metrics;
mod settings;
mod source;

use std::fs;
use std::path::Path;

#[test]
fn the_references_are_current() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let is_update = std::env::var_os("FARFORK_UPDATE").is_some();
    let kept = |name: &str| fs::read_to_string(directory.join(name)).unwrap_or_default();
    let mut old = Vec::new();
    for (name, text) in [
        ("cli.md", cli::page()),
        ("api.md", api::page(&kept("api.md"))),
        ("errors.md", errors::page()),
        ("metrics.md", metrics::page()),
        ("settings.md", settings::page()),
    ] {
        if is_update {
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(name), &text).unwrap();
        } else if kept(name) != text {
            old.push(name);
        }
    }
    assert!(
        old.is_empty(),
        "outdated pages in docs/reference: {old:?}; run this test with FARFORK_UPDATE=1 and review the changes"
    );
}

/// Returns the header of a generated page.
fn title(title: &str, source: &str) -> String {
    format!(
        "<!-- Generated from {source} by the test `the_references_are_current`. Edit the source, then run \
         `FARFORK_UPDATE=1 cargo nextest run -p farfork --all-features references`. -->\n\n# {title}\n\n"
    )
}

/// Returns a two-column Markdown table without padding.
fn table(head: [&str; 2], rows: impl IntoIterator<Item = (String, String)>) -> String {
    let mut text = format!("| {} | {} |\n|---|---|\n", head[0], head[1]);
    for (name, meaning) in rows {
        let cell = |cell: &str| cell.trim().replace('|', "\\|").replace("\n\n", "<br>").replace('\n', " ");
        text.push_str(&format!("| {} | {} |\n", cell(&name), cell(&meaning)));
    }
    text + "\n"
}

/// Converts text from the code to Markdown. Escapes `<` and `*`, and formats flags, paths and variables as code.
fn plain(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(number, part)| match number % 2 {
        0 => part.split(' ').map(typed).collect::<Vec<_>>().join(" "),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

/// Wraps a word in backticks if it is a flag, a path or a variable.
fn typed(word: &str) -> String {
    let end = word.trim_end_matches(['.', ',', ';', ':', ')']).len();
    let begin = word.len() - word.trim_start_matches('(').len();
    let is_code = |word: &str| {
        let is_path = word.starts_with(['$', '/', '~', '{']) || word.starts_with("--") || word.starts_with("docs/");
        let is_constant = word.contains('_') && word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
        word.len() > 1 && (is_path || is_constant || word.starts_with("farfork_"))
    };
    match word.get(begin..end).filter(|inner| is_code(inner)) {
        Some(inner) => format!("{}`{inner}`{}", &word[..begin], &word[end..]),
        None => word.replace('<', "\\<").replace('*', "\\*"),
    }
}

/// Formats a number with a thousands separator.
fn number(number: impl TryInto<u64>) -> String {
    let number = number.try_into().unwrap_or_default();
    if number < 1000 { number.to_string() } else { format!("{},{:03}", number / 1000, number % 1000) }
}
