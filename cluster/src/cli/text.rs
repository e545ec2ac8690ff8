//! Reads user-supplied text files for all subcommands, handling byte order marks and line endings.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::{Path, PathBuf};

use thiserror::Error;
use types::text::{TextError, decode};

use super::error::{CliError, CommandError};
use super::size;
use types::secret::is_token;

/// Error in the name or contents of an input file.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum InputError {
    #[error("{}{}: {source}", name(file), source.line().map(|line| format!(", line {line}")).unwrap_or_default())]
    Text { file: PathBuf, source: TextError },
    #[error("{} is larger than {}", name(file), size::bytes(*most as u64))]
    TooLong { file: PathBuf, most: usize },
    #[error("a token was given where a file name is expected")]
    Token,
}

impl CommandError for InputError {
    fn code(&self) -> &'static str {
        "INPUT"
    }

    fn exit_code(&self) -> types::ExitCode {
        types::ExitCode::Usage
    }

    fn remedy(&self) -> String {
        let remedy = match self {
            Self::Text { .. } => "save it as UTF-8",
            Self::TooLong { .. } => "check that this is the right file; split many inputs into several jobs",
            Self::Token => {
                "put the token in a file, or pass it on stdin with -: other users of this host can see command lines"
            }
        };
        remedy.to_owned()
    }
}

/// Name of standard input in messages.
pub(super) const STDIN: &str = "standard input";

/// Returns the name of a file for messages.
pub(super) fn name(file: &Path) -> String {
    if is_stdin(file) { STDIN.to_owned() } else { file.display().to_string() }
}

fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

/// Reads a file, or standard input for `-`.
///
/// # Errors
/// Fails if the file cannot be read, exceeds `most` bytes, or its name is a token.
pub(super) fn bytes(file: &Path, most: usize) -> Result<Vec<u8>, CliError> {
    if is_token(&file.to_string_lossy()) && !file.exists() {
        return Err(InputError::Token.into());
    }
    let (mut bytes, limit) = (Vec::new(), most as u64 + 1);
    let read = if is_stdin(file) {
        io::stdin().lock().take(limit).read_to_end(&mut bytes)
    } else {
        File::open(file).and_then(|file| file.take(limit).read_to_end(&mut bytes))
    };
    match read {
        Ok(_) if bytes.len() > most => Err(InputError::TooLong { file: file.to_owned(), most }.into()),
        Ok(_) => Ok(bytes),
        Err(source) => Err(CliError::Input { file: file.to_owned(), source }),
    }
}

/// Reads a text file, or standard input for `-`.
///
/// # Errors
/// Fails as [`bytes()`] does, or if the file is not valid text.
pub(super) fn read(file: &Path, most: usize) -> Result<String, CliError> {
    Ok(decode(&bytes(file, most)?).map_err(|source| InputError::Text { file: file.to_owned(), source })?)
}

/// Reads a token from a file, or from stdin for `-`. Tokens are not passed as arguments, which every user of the host can see.
pub(super) fn token(file: &Path) -> Result<String, CliError> {
    const TOKEN_BYTES_MAX: usize = 4096;
    let text = if is_stdin(file) {
        // Read only one line: a user who pastes the token does not close stdin.
        let (mut line, mut input) = (Vec::new(), io::stdin().lock().take(TOKEN_BYTES_MAX as u64));
        let failed = |source| CliError::Input { file: file.to_owned(), source };
        while line.trim_ascii().is_empty() && input.read_until(b'\n', &mut line).map_err(failed)? > 0 {}
        if line.starts_with(&[0xFF, 0xFE]) {
            // UTF-16LE: consume the second byte of the newline.
            input.read_until(0, &mut line).map_err(failed)?;
        }
        decode(&line).map_err(|source| InputError::Text { file: file.to_owned(), source })?
    } else {
        read(file, TOKEN_BYTES_MAX)?
    };
    // A token copied from code or a configuration file may still have its quotes. Tokens contain none.
    Ok(text.trim().trim_matches(['"', '\'']).to_owned())
}
