//! Printing to stderr. The standard macros panic if its reader has gone or its disk is full, which would abandon the command's
//! work and replace its exit code.

/// Like `eprint!`, but ignores a failure.
macro_rules! stderr_text {
    ($($argument:tt)*) => {{
        let _ = ::std::io::Write::write_fmt(&mut ::std::io::stderr(), format_args!($($argument)*));
    }};
}

/// Like `eprintln!`, but ignores a failure.
macro_rules! stderr_line {
    () => {
        stderr_text!("\n")
    };
    ($($argument:tt)*) => {
        stderr_text!("{}\n", format_args!($($argument)*))
    };
}
