//! The root file systems of `bench store`: container images made of the Python guest of `make guest` and of real files.
//!
//! Files are chosen by name and size, and their owners and times are dropped, so the same inputs give the same image.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tar::{Builder, Header, HeaderMode};
use tempfile::TempDir;
use types::EXTENT_LEN;

/// Path in the guest of the archive that row D10 unpacks.
pub(super) const PACKAGE: &str = "opt/package.tar";
/// Size in bytes of the file that only the second image of row D1 has. It shifts all files whose names sort after it.
pub(super) const EXTRA_LEN: usize = 5 << 20;
/// Size in MiB of each file of generated data.
const FILLER_MIB: u64 = 16;

type Layer = Builder<BufWriter<File>>;

/// A file, directory or symlink on the host.
struct Entry {
    /// Path in the image.
    name: PathBuf,
    source: PathBuf,
    /// Size in bytes, if this is a regular file.
    len: Option<u64>,
}

/// How an image's files are divided into layers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layers {
    /// The guest, then the other files in order.
    Plain,
    /// Every second file, the guest, then the remaining files in reverse order, and one more file of [`EXTRA_LEN`] bytes.
    Shuffled,
}

/// The files that images are made of.
pub(super) struct Files {
    directory: TempDir,
    guest: Vec<Entry>,
    real: Vec<Entry>,
    /// Size in bytes of the files in [`PACKAGE`].
    pub(super) package_bytes: u64,
    /// Description of where the real files come from.
    pub(super) origin: String,
}

impl Files {
    /// Unpacks the guest and lists the files of `from`. The last of them, up to `package_mib` MiB, are set aside as a package.
    pub(super) fn find(guests: &Path, from: Option<&Path>, package_mib: u64) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let tree = directory.path().join("guest");
        std::fs::create_dir(&tree)?;
        // Users other than root often lack the `sbin` directories in their PATH.
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        let image = guests.join("python.ext4").canonicalize().context("opening python.ext4; `make guest` builds it")?;
        output(Command::new("debugfs").args(["-R", "rdump / ."]).arg(image).current_dir(&tree).env("PATH", path))?;
        let guest = list(&tree, Path::new(""))?;
        ensure!(tree.join("usr/bin/busybox").is_file(), "debugfs did not unpack python.ext4");

        let (from, origin) = match from {
            Some(from) => (from.to_owned(), "the directory given with --files".to_owned()),
            None => {
                let rustc = |flags: &[&str]| output(Command::new("rustc").args(flags)).context("name other files with --files");
                (rustc(&["--print", "sysroot"])?.into(), format!("the toolchain of {}", rustc(&["--version"])?))
            }
        };
        let mut real = list(&from, Path::new("opt/files"))?;
        real.retain(|entry| entry.len.is_some());
        let packed: Vec<PathBuf> = fitting(real.iter().rev(), package_mib << 20).map(|entry| entry.name.clone()).collect();
        let packed = std::collections::BTreeSet::from_iter(packed);
        let (package, real): (Vec<Entry>, Vec<Entry>) = real.into_iter().partition(|entry| packed.contains(&entry.name));
        ensure!(!package.is_empty() && !real.is_empty(), "{} has too few files", from.display());
        finish(layer(&directory.path().join("package.tar"), &package)?)?;
        Ok(Self { directory, guest, real, package_bytes: total(&package), origin })
    }

    /// Returns the size in bytes of the files of an image that may have up to `mib` MiB.
    pub(super) fn bytes_within(&self, mib: u64) -> u64 {
        total(&self.guest) + self.package_bytes + total(self.real_within(mib))
    }

    fn real_within(&self, mib: u64) -> Vec<&Entry> {
        fitting(self.real.iter(), (mib << 20).saturating_sub(total(&self.guest) + self.package_bytes)).collect()
    }

    /// Writes an image in the layout of `docker save`, with up to `real_mib` MiB of real files and `filler_mib` MiB of generated
    /// data.
    pub(super) fn image(&self, real_mib: u64, filler_mib: u64, layers: Layers) -> Result<TempDir> {
        let image = tempfile::tempdir()?;
        let at = |name: &str| image.path().join(name);
        let real = self.real_within(real_mib);
        let mut last = match layers {
            Layers::Plain => {
                finish(layer(&at("0.tar"), &self.guest)?)?;
                layer(&at("1.tar"), real)?
            }
            Layers::Shuffled => {
                finish(layer(&at("0.tar"), real.iter().copied().step_by(2).chain(&self.guest))?)?;
                let mut last = layer(&at("1.tar"), real.iter().copied().skip(1).step_by(2).rev())?;
                let mut extra = vec![0; EXTRA_LEN];
                fastrand::Rng::with_seed(1).fill(&mut extra);
                append(&mut last, "opt/extra", &extra)?;
                last
            }
        };
        last.append_path_with_name(self.directory.path().join("package.tar"), PACKAGE)?;
        // No two extents of the generated data are equal, but each compresses well, so that a large image is quick to store.
        let mut filler = vec![b'.'; usize::try_from(FILLER_MIB << 20)?];
        for file in 0..filler_mib.div_ceil(FILLER_MIB) {
            for (extent, bytes) in filler.chunks_mut(EXTENT_LEN).enumerate() {
                bytes[..16].copy_from_slice(format!("{file:08}{extent:08}").as_bytes());
            }
            append(&mut last, &format!("opt/filler/{file:05}"), &filler)?;
        }
        finish(last)?;
        std::fs::write(at("config.json"), json!({"architecture": "amd64", "os": "linux"}).to_string())?;
        std::fs::write(at("manifest.json"), json!([{"Config": "config.json", "Layers": ["0.tar", "1.tar"]}]).to_string())?;
        Ok(image)
    }
}

/// Lists everything below a directory, sorted by name, as it appears below `name` in an image.
fn list(directory: &Path, name: &Path) -> Result<Vec<Entry>> {
    let children = std::fs::read_dir(directory).with_context(|| format!("listing {}", directory.display()))?;
    let mut children = children.collect::<Result<Vec<_>, _>>()?;
    children.sort_by_key(std::fs::DirEntry::file_name);
    let mut entries = Vec::new();
    for child in children.iter().filter(|child| child.file_name() != "lost+found") {
        let (name, metadata) = (name.join(child.file_name()), child.metadata()?);
        entries.push(Entry { name: name.clone(), source: child.path(), len: metadata.is_file().then_some(metadata.len()) });
        if metadata.is_dir() {
            entries.extend(list(&child.path(), &name)?);
        }
    }
    Ok(entries)
}

/// Selects files in order up to a total of `bytes`, and skips each that does not fit.
fn fitting<'a>(files: impl Iterator<Item = &'a Entry>, mut bytes: u64) -> impl Iterator<Item = &'a Entry> {
    files.filter(move |file| bytes.checked_sub(file.len.unwrap_or(0)).map(|left| bytes = left).is_some())
}

fn total<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> u64 {
    entries.into_iter().filter_map(|entry| entry.len).sum()
}

fn layer<'a>(path: &Path, entries: impl IntoIterator<Item = &'a Entry>) -> Result<Layer> {
    let mut layer = Builder::new(BufWriter::with_capacity(1 << 20, File::create(path)?));
    layer.mode(HeaderMode::Deterministic);
    layer.follow_symlinks(false);
    layer.sparse(false);
    for Entry { name, source, .. } in entries {
        layer.append_path_with_name(source, name).with_context(|| format!("packing {}", source.display()))?;
    }
    Ok(layer)
}

fn append(layer: &mut Layer, name: &str, content: &[u8]) -> Result<()> {
    let mut header = Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    Ok(layer.append_data(&mut header, name, content)?)
}

fn finish(layer: Layer) -> Result<()> {
    Ok(layer.into_inner()?.flush()?)
}

fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("running {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
