//! Checks a job's placeholders against its inputs before it is submitted, so that errors can name the file and the line.

use api::placeholders::{Usage, check_unambiguous};
use api::rules::{INPUT_GLOBAL, TASK_VARIABLES};

use super::error::JobError;
use super::inputs::Origin;
use api::wire::{Inputs, JobRequest, Work};

/// Checks that every input can be passed to its task.
pub(super) fn check(request: &JobRequest, origin: &Origin) -> Result<(), JobError> {
    let inputs = if let Inputs::List(list) = &request.inputs { &list[..] } else { &[] };
    if matches!(request.work, Work::Exec(_))
        && let Some(task) = inputs.iter().position(|input| input.contains('\0'))
    {
        return Err(JobError::ZeroByte { place: origin.of(task) });
    }
    if request.placeholders {
        check_unambiguous(texts(request)).map_err(|error| JobError::Field { field: "placeholders", why: error.to_string() })?;
    }
    usage(request).check_fields(inputs).map_err(|error| JobError::Placeholder {
        place: if inputs.is_empty() { "-n".to_owned() } else { origin.of(error.task) },
        why: error.to_string(),
    })
}

/// Returns whether the job's code may read the global `INPUT`. If it cannot, its inputs are not parsed as JSON.
pub(super) fn may_read_input(request: &JobRequest) -> bool {
    let usage = usage(request);
    matches!(&request.work, Work::Eval(code) if code.contains(INPUT_GLOBAL) || !(usage.has_input() || usage.index))
}

/// Returns warnings about ignored variables and likely mistakes in placeholders.
pub(super) fn warnings(request: &JobRequest) -> Vec<String> {
    let reserved = TASK_VARIABLES.iter().filter(|name| request.env.contains_key(**name));
    let mut warnings: Vec<String> = reserved.map(|name| format!("the value for {name} is ignored: farfork sets it")).collect();
    if !request.placeholders {
        return warnings;
    }
    let Inputs::List(inputs) = &request.inputs else {
        if usage(request).input {
            warnings.push("{input} is left unchanged, because the tasks have no inputs".to_owned());
        }
        return warnings;
    };
    let (code, instead) = match &request.work {
        Work::Eval(code) => (Some(code), "the variable INPUT"),
        Work::Exec(arguments) => (script(arguments), "the variable FARFORK_INPUT, or pass it as an argument"),
    };
    let is_pasted = code.is_some_and(|code| Usage::of([code.as_str()]).has_input());
    if is_pasted && inputs.iter().any(|input| input.parse::<i64>().is_err()) {
        warnings.push(format!("inputs are pasted into code, where they can run as code; use {instead}"));
    }
    warnings
}

fn texts(request: &JobRequest) -> impl Iterator<Item = &str> {
    let work = match &request.work {
        Work::Exec(arguments) => &arguments[..],
        Work::Eval(code) => std::slice::from_ref(code),
    };
    work.iter().chain(request.env.values()).map(String::as_str)
}

fn usage(request: &JobRequest) -> Usage<'_> {
    if request.placeholders { Usage::of(texts(request)) } else { Usage::default() }
}

/// Returns the code in a command such as `sh -c CODE`, `bash -ec CODE` or `node -e CODE`.
fn script(arguments: &[String]) -> Option<&String> {
    let [program, flag, code, ..] = arguments else { return None };
    let name = program.rsplit('/').next().unwrap_or_default();
    let letter = match name {
        "sh" | "ash" | "bash" | "dash" | "zsh" => 'c',
        "node" | "perl" | "ruby" => 'e',
        _ if name.starts_with("python") => 'c',
        _ => return None,
    };
    (flag.starts_with('-') && !flag.starts_with("--") && flag.ends_with(letter)).then_some(code)
}

#[cfg(test)]
mod tests {
    use super::super::spec::{InputsFrom, Spec};
    use super::*;

    fn spec(work: Work, inputs: InputsFrom) -> Spec {
        Spec { template: Some("t".to_owned()), work: Some(work), inputs: Some(inputs), ..Spec::default() }
    }

    fn sh(script: &str) -> Work {
        Work::Exec(["sh", "-c", script].map(str::to_owned).to_vec())
    }

    fn eval(code: &str) -> Work {
        Work::Eval(code.to_owned())
    }

    #[test]
    fn missing_field_is_an_error_with_file_and_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("in");
        let (jsonl, csv) = (InputsFrom::Json(path.clone()), InputsFrom::Csv(path.clone()));
        for (contents, from, expected) in [
            ("{\"city\":1}\n{\"town\":2}\n", jsonl, "in, line 2: {input.city} cannot be filled in"),
            ("sep=;\nCITY;n\n\nBern;1\n", csv.clone(), "in, line 4: {input.city} cannot be filled in: the input has no such"),
            ("city\n\"a\nb\"\nc\0\n", csv, "in, line 4: it has a zero byte"),
            ("a\nb\0c\n", InputsFrom::Lines(path.clone()), "in, line 2: it has a zero byte"),
        ] {
            std::fs::write(&path, contents).unwrap();
            let error = spec(sh("echo {input.city}"), from).request().unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert_eq!(error.code(), types::ExitCode::Usage);
        }
        let off = Spec { placeholders: Some(false), ..spec(sh("echo {input.city}"), InputsFrom::Count(1)) };
        assert!(!off.request().unwrap().placeholders);
    }

    #[test]
    fn ambiguous_placeholder_is_a_usage_error() {
        let error = spec(eval("[f\"{index}\" for index in 'ab']"), InputsFrom::Count(1)).request().unwrap_err();
        assert!(error.to_string().contains("write {literal:index}"), "{error}");
        assert_eq!(error.code(), types::ExitCode::Usage);
    }

    #[test]
    fn likely_mistakes_get_a_warning() {
        let warned = |work, input: &str| warnings(&spec(work, InputsFrom::List(vec![input.to_owned()])).request().unwrap());
        for (work, input, expected) in
            [(eval("print(\"{input}\")"), "a", "use the variable INPUT"), (sh("echo {input}"), "a", "FARFORK_INPUT")]
        {
            let warnings = warned(work, input);
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{warnings:?}");
        }
        for work in [sh("echo index {index} ${literal:index} \"$FARFORK_INPUT\""), eval("{input} ** 2"), eval("f(INPUT)")] {
            assert_eq!(warned(work, "7"), [""; 0]);
        }
    }

    #[test]
    fn inputs_are_marked_as_json_only_for_code_that_may_read_them() {
        let is_json = |work, from| spec(work, from).request().unwrap().json_inputs;
        assert!(is_json(eval("INPUT + 1"), InputsFrom::Range(0..1)) && is_json(eval("grade()"), InputsFrom::Range(0..1)));
        assert!(!is_json(eval("{input} + 1"), InputsFrom::Range(0..1)) && !is_json(sh("true"), InputsFrom::Range(0..1)));
        assert!(!is_json(eval("INPUT"), InputsFrom::List(vec!["007".to_owned()])));
    }
}
