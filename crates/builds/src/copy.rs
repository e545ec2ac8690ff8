//! The files that `COPY`, `ADD` and bind mounts bring into a step. They reach the guest as tar archives, which its agent unpacks.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use agent::build::{DIRECTORY_PREFIX, FILE_PREFIX, Unpack};
use dockerfile::{Action, Context, CopyFiles, Filter, Item, ItemKind, Mode, MountKind, Origin, Selected, Source};
use rootfs::helper::{Job, TAR_BLOCK, is_tar};
use tar::{Builder, EntryType, Header};

use crate::cache::Layer;
use crate::machine::{Machine, Network};
use crate::stages::Inputs;
use crate::{Build, BuildError, blocking};

/// The first bytes of gzip, zstd and xz streams.
const COMPRESSED: [&[u8]; 3] = [b"\x1F\x8B", b"\x28\xB5\x2F\xFD", b"\xFD7zXZ\0"];
/// The name endings of bzip2 archives. Their content cannot be examined, so only these are refused.
const BZIP2_ARCHIVES: [&str; 3] = [".tar.bz2", ".tbz2", ".tbz"];

/// A source of a step.
pub(crate) struct Files {
    /// Hash of the content, for the step's cache key.
    pub(crate) hash: String,
    pub(crate) location: Location,
}

pub(crate) enum Location {
    Context(Arc<Context>, Vec<Selected>),
    /// Files of another entry that match a pattern.
    Layer(Layer, String),
    /// A download. With a checksum, it is made only if the step is not cached.
    Url {
        url: String,
        checksum: Option<String>,
        file: Option<File>,
    },
    Text {
        name: String,
        content: String,
    },
}

/// Builds the archive for an [`Unpack`] request.
pub(crate) struct Archive(Builder<BufWriter<File>>);

impl Archive {
    pub(crate) fn new(file: File) -> Self {
        Self(Builder::new(BufWriter::with_capacity(1 << 20, file)))
    }

    /// Adds an entry. `content` must have the size of the item.
    pub(crate) fn add(&mut self, name: &Path, item: &Item, content: impl Read) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_mode(item.mode);
        header.set_mtime(item.modified);
        header.set_size(if let ItemKind::File { size, .. } = item.kind { size } else { 0 });
        match &item.kind {
            ItemKind::File { .. } => {}
            ItemKind::Directory => header.set_entry_type(EntryType::Directory),
            ItemKind::Link(target) => {
                header.set_entry_type(EntryType::Symlink);
                return self.0.append_link(&mut header, name, target);
            }
        }
        self.0.append_data(&mut header, name, content)
    }

    /// Returns an archive of one file.
    pub(crate) fn of_file(mut self, name: &str, mode: u32, size: u64, content: impl Read) -> io::Result<File> {
        let modified = identity::clock::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let item = Item { kind: ItemKind::File { offset: 0, size }, mode, modified };
        self.add(&Path::new(FILE_PREFIX).join(name), &item, content)?;
        self.finish()
    }

    pub(crate) fn finish(self) -> io::Result<File> {
        Ok(self.0.into_inner()?.into_inner()?)
    }
}

impl Build<'_> {
    /// Finds and hashes the sources of a copy, or of the bind mounts and cache seeds of a command, in their order.
    pub(crate) async fn sources(&self, inputs: &Inputs<'_>, action: &Action) -> Result<Vec<Files>, BuildError> {
        let mut all = Vec::new();
        match action {
            Action::Copy(copy) => {
                for source in &copy.sources {
                    all.push(match source.clone() {
                        Source::Path(path) => self.find_path(inputs, &copy.from, path, copy.filter.clone()).await?,
                        Source::Url { url, checksum } => self.find_url(url, checksum).await?,
                        Source::Text { name, content } => {
                            Files { hash: String::new(), location: Location::Text { name, content } }
                        }
                    });
                }
            }
            Action::Run(run) => {
                for mount in &run.mounts {
                    if let MountKind::Bind { from, source } | MountKind::Cache { seed: Some((from, source)), .. } = &mount.kind
                    {
                        all.push(self.find_path(inputs, from, source.clone(), Filter::default()).await?);
                    }
                }
            }
            Action::Directory { .. } => {}
        }
        Ok(all)
    }

    async fn find_path(&self, inputs: &Inputs<'_>, from: &Origin, path: String, filter: Filter) -> Result<Files, BuildError> {
        let layer = match from {
            Origin::Stage(index) => inputs.stages[index].0.clone(),
            Origin::Image(image) => self.image(Some(image)).await?.0,
            Origin::Scratch => self.image(None).await?.0,
            Origin::Context => {
                let context = Arc::clone(&inputs.context);
                let finding = blocking(move || {
                    let selection = filter.select(&context, &path)?;
                    Ok(Files { hash: context.digest(&selection)?, location: Location::Context(context, selection) })
                });
                return finding.await;
            }
        };
        let pattern = dockerfile::guest_pattern(&path).map_err(dockerfile::ContextError::Invalid)?;
        Ok(Files { hash: layer.digest.to_string(), location: Location::Layer(layer, pattern) })
    }

    async fn find_url(&self, url: String, checksum: Option<String>) -> Result<Files, BuildError> {
        if checksum.is_some() {
            return Ok(Files { hash: String::new(), location: Location::Url { url, checksum, file: None } });
        }
        let file = self.run_helper(Job::Download { url: url.clone(), checksum: None }, None).await?;
        blocking(move || {
            let hash = blake3::Hasher::new().update_reader(&file)?.finalize().to_string();
            Ok(Files { hash, location: Location::Url { url, checksum, file: Some(file) } })
        })
        .await
    }

    pub(crate) async fn copy(&self, machine: &Machine, copy: &CopyFiles, sources: Vec<Files>) -> Result<(), BuildError> {
        // As in BuildKit, `--chmod` does not apply to the content of an archive.
        let plain = Unpack { destination: copy.destination.clone(), owner: copy.owner.clone(), mode: None, is_plain: true };
        for files in sources {
            let (context, selection) = match files.location {
                Location::Context(context, selection) => (context, selection),
                Location::Url { url, checksum, file } if copy.unpacks_downloads => {
                    let file = self.download(url.clone(), checksum.clone(), file).await?;
                    if let Some(archive) = self.as_tar(file.try_clone()?).await? {
                        machine.unpack(plain.clone(), archive).await?;
                    } else {
                        self.send(machine, copy, Location::Url { url, checksum, file: Some(file) }).await?;
                    }
                    continue;
                }
                other => {
                    self.send(machine, copy, other).await?;
                    continue;
                }
            };
            let mut others = Vec::new();
            for selected in selection {
                match if copy.unpacks { self.item_as_tar(&context, &selected.item).await? } else { None } {
                    Some(archive) => machine.unpack(plain.clone(), archive).await?,
                    None => others.push(selected),
                }
            }
            let file_count = others.iter().filter(|selected| selected.item.kind != ItemKind::Directory).count();
            if file_count > 1 && !copy.destination.ends_with('/') {
                let destination = &copy.destination;
                self.warn(format!(
                    "{file_count} files match, so the last replaces the others unless {destination} is a directory"
                ));
            }
            self.send(machine, copy, Location::Context(context, others)).await?;
        }
        Ok(())
    }

    /// Copies a source into the guest as it is, with the owner and mode of `copy`.
    async fn send(&self, machine: &Machine, copy: &CopyFiles, location: Location) -> Result<(), BuildError> {
        let archive = self.archive(location).await?;
        let (archive, mode) = match copy.mode.clone() {
            None => (archive, None),
            Some(Mode::Octal(mode)) => (archive, Some(mode)),
            Some(Mode::Symbolic(mode)) => {
                (blocking(move || Ok(mode.apply_to_archive(&archive).map(|()| archive)?)).await?, None)
            }
        };
        let options = Unpack { destination: copy.destination.clone(), owner: copy.owner.clone(), mode, is_plain: false };
        machine.unpack(options, archive).await
    }

    /// Packs a source for the agent.
    pub(crate) async fn archive(&self, location: Location) -> Result<File, BuildError> {
        let to = self.builds.build_file()?;
        match location {
            Location::Context(context, selection) => blocking(move || Ok(pack(&context, &selection, Archive::new(to))?)).await,
            Location::Text { name, content } => {
                Ok(Archive::new(to).of_file(&name, 0o644, content.len() as u64, content.as_bytes())?)
            }
            Location::Layer(layer, pattern) => {
                let machine = self.fork(&layer, Network::None).await?;
                let fits = machine.pack(vec![pattern], &to, machine.disk_bytes).await?;
                machine.end().await;
                let message = "the files are larger than the disk that they are on".to_owned();
                if fits { Ok(to) } else { Err(BuildError::Invalid { message, remedy: "leave out sparse files".to_owned() }) }
            }
            Location::Url { url, checksum, file } => {
                let name = file_name_of(&url);
                let mut file = self.download(url, checksum, file).await?;
                file.rewind()?;
                blocking(move || Ok(Archive::new(to).of_file(&name, 0o600, file.metadata()?.len(), file)?)).await
            }
        }
    }

    /// Downloads a URL, unless its `file` has been downloaded for the cache key.
    async fn download(&self, url: String, checksum: Option<String>, file: Option<File>) -> Result<File, BuildError> {
        match file {
            Some(file) => Ok(file),
            None => self.run_helper(Job::Download { url, checksum }, None).await,
        }
    }

    /// Like [`Self::as_tar`], for a file of the context.
    async fn item_as_tar(&self, context: &Arc<Context>, item: &Item) -> Result<Option<File>, BuildError> {
        let head = head_of(context.content(item))?;
        if !is_tar(&head) && !is_compressed(&head) {
            return Ok(None);
        }
        let (context, item, mut file) = (Arc::clone(context), item.clone(), self.builds.build_file()?);
        let file = blocking(move || Ok(io::copy(&mut context.content(&item), &mut file).map(|_| file)?)).await?;
        self.as_tar(file).await
    }

    /// Returns a file as an uncompressed tar archive, or `None` if it is not an archive. As in Docker, the content decides and
    /// not the name.
    async fn as_tar(&self, mut file: File) -> Result<Option<File>, BuildError> {
        file.rewind()?;
        let head = head_of(&file)?;
        file.rewind()?;
        if is_tar(&head) {
            return Ok(Some(file));
        }
        if !is_compressed(&head) {
            return Ok(None);
        }
        let archive = self.run_helper(Job::Decompress, Some(file)).await?;
        Ok((archive.metadata()?.len() > 0).then_some(archive))
    }
}

/// Refuses an `ADD` that would have to unpack a bzip2 archive.
pub(crate) fn check_archives(context: &Context, copy: &CopyFiles) -> Result<(), BuildError> {
    let has_ending = |name: &str| BZIP2_ARCHIVES.iter().any(|ending| name.ends_with(ending));
    let refusal = |name: &str| BuildError::Invalid {
        message: format!("{name:.200}: bzip2 archives are not supported"),
        remedy: "add the archive with --unpack=false, and unpack it with RUN".to_owned(),
    };
    for source in &copy.sources {
        match source {
            Source::Url { url, .. } if copy.unpacks_downloads && has_ending(&file_name_of(url)) => {
                return Err(refusal(&file_name_of(url)));
            }
            Source::Path(path) if copy.unpacks => {
                for selected in copy.filter.select(context, path)? {
                    let name = selected.name.display().to_string();
                    if has_ending(&name) && head_of(context.content(&selected.item))?.starts_with(b"BZh") {
                        return Err(refusal(&name));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn file_name_of(url: &str) -> String {
    let path = url.split(['?', '#']).next().and_then(|url| url.splitn(4, '/').nth(3)).unwrap_or_default();
    Path::new(path).file_name().map_or_else(|| "download".to_owned(), |name| name.display().to_string())
}

/// Reads enough of a file to tell its format.
fn head_of(content: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    content.take(TAR_BLOCK as u64).read_to_end(&mut head)?;
    Ok(head)
}

fn is_compressed(head: &[u8]) -> bool {
    COMPRESSED.iter().any(|magic| head.starts_with(magic))
}

fn pack(context: &Context, selection: &[Selected], mut archive: Archive) -> io::Result<File> {
    for Selected { name, item, children } in selection {
        let top = if item.kind == ItemKind::Directory { DIRECTORY_PREFIX.into() } else { Path::new(FILE_PREFIX).join(name) };
        archive.add(&top, item, context.content(item))?;
        for (path, item) in children.iter().filter(|_| item.kind == ItemKind::Directory) {
            archive.add(&top.join(path), item, context.content(item))?;
        }
    }
    archive.finish()
}
