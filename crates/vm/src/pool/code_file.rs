//! Keeps the translated part of an image's [shared code](super::code) on the disk, so that it outlasts the image and the node.
//!
//! The file is a cache. It has a checksum, and then the postcard encoding of [`Content`]. Only the program that has written it
//! uses it, so its format needs no number.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use serde::{Deserialize, Serialize};
use x86::{LoggedBlock, SHARED_CODE_FILE_LEN};

use super::Settings;
use crate::{Translator, memfd};

/// Everything besides the image that the units depend on.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Program {
    /// The inode of the program's file, its size, and the time of its last change.
    file: (u64, u64, i64, i64),
    translator: Translator,
    has_bmi2: bool,
}

#[derive(Serialize, Deserialize)]
struct Content<'a> {
    program: Program,
    /// The words of the translated [`LoggedBlock`]s, in the order of their first execution.
    blocks: Vec<u64>,
    #[serde(with = "serde_bytes")]
    units: &'a [u8],
}

fn program(settings: &Settings) -> io::Result<Program> {
    let file = fs::metadata(&settings.zygote.0)?;
    Ok(Program {
        file: (file.ino(), file.size(), file.ctime(), file.ctime_nsec()),
        translator: settings.translator,
        has_bmi2: std::arch::is_x86_feature_detected!("bmi2"),
    })
}

/// Replaces the file at `path` with the units of `code`, which was made from `blocks`. Does nothing if the disk is nearly full.
pub(super) fn write(settings: &Settings, path: &Path, code: &File, blocks: &[LoggedBlock]) -> io::Result<()> {
    let units = x86::export_units(code)?;
    let blocks = blocks.iter().filter(|block| block.is_translated()).map(|block| block.0).collect();
    let bytes = postcard::to_vec(&Content { program: program(settings)?, blocks, units: &units }).expect("plain data");

    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let disk = rustix::fs::statvfs(directory)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < settings.disks.reserve_bytes + bytes.len() as u64 {
        return Ok(());
    }

    // The checksum makes a sync unnecessary.
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(blake3::hash(&bytes).as_bytes())?;
    file.write_all(&bytes)?;
    file.persist(path)?;
    Ok(())
}

/// Returns a sealed file of shared code, and its blocks. Returns `None` if there is no file for this [`Program`].
pub(super) fn read(settings: &Settings, path: &Path) -> io::Result<Option<(File, Vec<LoggedBlock>)>> {
    let mut bytes = Vec::new();
    match File::options().read(true).custom_flags(libc::O_NOFOLLOW).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?.read_to_end(&mut bytes)?,
    };

    let intact = bytes.split_first_chunk().filter(|(checksum, rest)| blake3::hash(rest) == **checksum);
    let (_, encoded) = intact.ok_or_else(|| io::Error::other("the file is corrupt"))?;
    let own = program(settings)?;
    let content = postcard::from_bytes::<Content<'_>>(encoded).ok().filter(|content| content.program == own);
    let Some(Content { blocks, units, .. }) = content else { return Ok(None) };

    let code = memfd::create("farfork-code", SHARED_CODE_FILE_LEN as u64)?;
    x86::import_units(units, &code)?;
    memfd::seal_for_mapping(&code)?;
    Ok(Some((code, blocks.into_iter().map(LoggedBlock).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_program_with_the_same_translator_reads_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("program");
        let path = directory.path().join("code");
        fs::write(&program, "one").unwrap();
        let mut settings = Settings::new(&program, []);
        settings.disks.reserve_bytes = 0;

        let code = memfd::create("code", SHARED_CODE_FILE_LEN as u64).unwrap();
        write(&settings, &path, &code, &[]).unwrap();
        assert!(read(&settings, &path).unwrap().is_some());

        let interpreting = Settings { translator: Translator::Off, ..settings.clone() };
        assert!(read(&interpreting, &path).unwrap().is_none());

        fs::write(&program, "another").unwrap();
        assert!(read(&settings, &path).unwrap().is_none());
    }
}
