//! docs/reference/errors.md, of the documentation of error codes, reasons and exit codes.

use server::status;
use types::Reason;

use super::source::{Documented, documented};
use super::{table, title};

pub(super) fn page() -> String {
    let mut text = title("Errors", "crates/api/src/code.rs and crates/types/src/reason.rs");
    text.push_str(INTRODUCTION);
    text.push_str("## Codes\n\n| code, HTTP status | meaning, and what to do |\n|---|---|\n");
    let codes = documented(include_str!("../../../../crates/api/src/code.rs"), "ErrorCode");
    for Documented { says, .. } in &codes {
        assert!(says.len() == 2, "{says:?} does not say what it means and what to do");
    }
    for (code, Documented { says, .. }) in api::code::codes().zip(&codes) {
        let (name, status) = (code.as_str(), status(code).as_u16());
        text.push_str(&format!("| `{name}` {status} | {} {} |\n", says[0], says[1]));
    }
    assert_eq!(api::code::codes().count(), codes.len());
    text.push_str(REASONS);
    let reasons = documented(include_str!("../../../../crates/types/src/reason.rs"), "Reason");
    let rows = Reason::ALL.iter().zip(&reasons).map(|(reason, of)| (format!("`{reason}`"), of.says[0].clone()));
    text.push_str(&table(["reason", "meaning"], rows));
    text.trim_end().to_owned() + "\n"
}

const INTRODUCTION: &str = r#"A request that is refused or fails is answered with an HTTP status and a body that says what went wrong and what to do:

```json
{"error":{"code":"UNKNOWN_MACHINE","message":"no machine a3d9e37c","remedy":"`farfork ls --all` lists machines"}}
```

The command line prints `message` and `remedy` on standard error, and the same JSON with `--output json`; its exit codes are in the
[command line reference](cli.md#exit-codes). Match on `code`: a code never changes its meaning, and none is ever removed; texts may change. New versions may
add codes, so treat an unknown one by its HTTP status. Answers with status 429 or 503 have a `Retry-After` header.

"#;

const REASONS: &str = "
## Reasons

Why a machine or a task ended. An error has one in `reason` if the machine that it is about has ended, and `farfork ls --all` shows it. \
[Operations](../operations.md#reasons) says what to do about each.

";
