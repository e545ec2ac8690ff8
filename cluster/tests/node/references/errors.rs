//! Generates `docs/reference/errors.md` from the doc comments of error codes and reasons.

use server::status;
use types::Reason;

use super::source::{Documented, documented};
use super::{table, title};

pub(super) fn page() -> String {
    let mut text = title("Errors", "crates/api/src/code.rs and crates/types/src/reason.rs");
    text.push_str(INTRODUCTION);
    text.push_str("## Codes\n\n| code, HTTP status | meaning, and what to do |\n|---|---|\n");
    let codes = documented(include_str!("../../../../crates/api/src/code.rs"), "ErrorCode");
    for Documented { paragraphs, .. } in &codes {
        assert!(paragraphs.len() == 2, "{paragraphs:?} must have two paragraphs: the meaning and the remedy");
    }
    for (code, Documented { paragraphs, .. }) in api::code::codes().zip(&codes) {
        let (name, status) = (code.as_str(), status(code).as_u16());
        text.push_str(&format!("| `{name}` {status} | {} {} |\n", paragraphs[0], paragraphs[1]));
    }
    assert_eq!(api::code::codes().count(), codes.len());
    text.push_str(REASONS);
    let reasons = documented(include_str!("../../../../crates/types/src/reason.rs"), "Reason");
    let rows = Reason::ALL.iter().zip(&reasons).map(|(reason, of)| (format!("`{reason}`"), of.paragraphs[0].clone()));
    text.push_str(&table(["reason", "meaning"], rows));
    text.trim_end().to_owned() + "\n"
}

const INTRODUCTION: &str = r#"A rejected or failed request gets an HTTP error status and a body that says what went wrong and what to do:

```json
{"error":{"code":"UNKNOWN_MACHINE","message":"no machine a3d9e37c","remedy":"`farfork ls --all` lists machines"}}
```

The command line prints `message` and `remedy` on standard error, or the same JSON with `--output json`. Its exit codes are in the
[command line reference](cli.md#exit-codes). Match on `code`: a code never changes its meaning, and is never removed, but messages may change. New versions may
add codes, so handle an unknown code by its HTTP status. Responses with status 429 or 503 have a `Retry-After` header.

"#;

const REASONS: &str = "
## Reasons

A reason says why a machine or a task ended. It appears in `farfork ls --all`, and in the `reason` field of an error about a machine that has ended. \
[Operations](../operations.md#reasons) says what to do about each reason.

";
