//! Fuzz targets. No input may cause a panic.

use std::collections::BTreeMap;
use std::io::Write;

use crate::{Config, Context, Dockerfile, Filter, Ignore, Mode, Plan, State};

/// The name of a fuzz target, and its function.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets of this crate.
pub const TARGETS: [Target; 2] = [("dockerfile", dockerfile), ("build_context", context)];

/// Parses the input as a Dockerfile and evaluates it, and also parses it as a `.dockerignore` file.
pub fn dockerfile(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(ignore) = Ignore::parse(&text) {
        std::hint::black_box((ignore.excludes("a/b.c"), ignore.may_include_below("a")));
    }
    let Ok(plan) = Dockerfile::parse(&text).and_then(|file| Plan::new(file, BTreeMap::new(), None)) else { return };
    std::hint::black_box((plan.context_sources(), plan.unused_arguments()));
    for index in plan.stages.keys() {
        let mut state = State::new(Config::default());
        for instruction in &plan.file.stages[*index].instructions {
            std::hint::black_box(state.evaluate(&plan, *index, instruction).is_ok());
        }
    }
}

/// Indexes the input as a build context, and hashes some selections. Before that, changes its modes as `COPY --chmod` does.
///
/// # Panics
/// If a temporary file cannot be written, or an indexed file cannot be read.
pub fn context(bytes: &[u8]) {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(bytes).expect("room for the input");
    if let Ok(Mode::Symbolic(mode)) = Mode::parse("g=u") {
        std::hint::black_box(mode.apply_to_archive(&file).is_ok());
    }
    let Ok(context) = Context::open(file) else { return };
    let filter = Filter { keeps_parents: true, excluded: vec!["**/b".to_owned()] };
    let select = |source| [context.select(source), filter.select(&context, source)];
    for selection in [".", "*", "*/*", "link/./a"].into_iter().flat_map(select).flatten() {
        context.digest(&selection).expect("indexed files lie within the archive");
    }
}

/// Returns the seeds of the corpora: target, name and content.
///
/// # Panics
/// Never: the archive is written to memory.
#[must_use]
pub fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let text = "# escape=\\\nARG V=1\nFROM a:${V:-2} AS one\nENV A=\"b c\" D=${V%%.*} \\\n  E='$f'\nWORKDIR /w\n\
        RUN --mount=type=cache,target=/c --mount=type=secret,id=s cat <<-EOF >x\n\ta\n\tEOF\nFROM one\n\
        COPY --from=0 --chmod=755 [\"a\", \"b\"]\nCOPY <<A /a\n${A/b/c}\nA\nENTRYPOINT []\nHEALTHCHECK CMD [\"x\"]\nRUN [\"a\"]\n";
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_size(2);
    archive.append_data(&mut header, "directory/a", &b"a\n"[..]).expect("writing to memory");
    header.set_size(0);
    header.set_entry_type(tar::EntryType::Symlink);
    archive.append_link(&mut header, "link", "directory").expect("writing to memory");
    vec![("dockerfile", "stages", text.into()), ("build_context", "link", archive.into_inner().expect("writing to memory"))]
}
