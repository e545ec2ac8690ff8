//! Makes programs trust the CA with which the node adds secrets to their requests, without storing it on the disk.
//!
//! | certificates that a program reads | how they get the CA |
//! |---|---|
//! | the system's bundle | an [overlay] in memory covers its directory |
//! | a file that a variable such as `SSL_CERT_FILE` names | the variable names one of the [copies] in memory instead |
//! | none of these, because the image has no bundle | the variables name a copy of the node's bundle, until the image gets one |
//!
//! A thread watches these files, and adds the CA again when a program replaces one of them.

mod copies;
mod overlay;
mod pem;
mod stored;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use types::MachineId;
use vsock::VsockStream;

use super::container::mount_new;
use super::files::DataReader;
use super::response::respond;
use super::streams::wait_for;
use super::{log, variables};
use crate::protocol::{FrameError, FromAgent, send};
use copies::BundleCopy;
use overlay::Overlay;
use pem::{BUNDLES, Stamp, system_bundle};
pub(super) use stored::remove_stored;

/// A tmpfs with all files that have the CA.
const DIRECTORY: &str = "/dev/.farfork-ca";
const CERTIFICATE: &str = "/dev/.farfork-ca/authority.crt";
/// The node's bundle, and the copy of the system's bundle, or of the node's if there is none.
const ROOTS: &str = "/dev/.farfork-ca/roots.crt";
const FALLBACK: &str = "/dev/.farfork-ca/ca-certificates.crt";
/// The variables as NUL-terminated entries, for interpreters that were started before the fork.
const VARIABLES: &str = "/dev/.farfork-ca/variables";
/// Variables that are always set, for clients that bring their own bundle.
const BUNDLE_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"];
const NODE_VARIABLE: &str = "NODE_EXTRA_CA_CERTS";
/// Variables that override the others if they are set.
const OVERRIDING_VARIABLES: [&str; 6] =
    ["CURL_CA_BUNDLE", "GIT_SSL_CAINFO", "PIP_CERT", "AWS_CA_BUNDLE", "CARGO_HTTP_CAINFO", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"];
/// Interval at which a file that a program is still writing is checked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The CA that this machine trusts, if any.
#[derive(Default)]
pub(super) struct Trust(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The machine for which the CA was installed.
    machine: Option<MachineId>,
    /// The text that is appended to bundles; empty without a CA.
    addition: Vec<u8>,
    overlay: Option<Overlay>,
    /// The system's bundle in the overlay, as it was when it last had the CA.
    extended: Option<(PathBuf, Stamp)>,
    /// Number of diffs and merges that need to see the disk.
    suspensions: usize,
    copies: Vec<BundleCopy>,
    /// The watcher's inotify descriptor; `None` until the first CA is installed.
    events: Option<Arc<File>>,
}

impl Trust {
    /// Serves [`ToAgent::TrustAuthority`](crate::protocol::ToAgent::TrustAuthority).
    pub(super) fn serve(&self, stream: &mut VsockStream, machine: MachineId, certificate: &str) -> Result<(), FrameError> {
        let mut roots = None;
        if system_bundle().is_none() && !Path::new(ROOTS).exists() {
            send(stream, &FromAgent::NeedsRoots)?;
            DataReader::new(stream).read_to_end(roots.insert(Vec::new()))?;
        }
        respond(stream, self.install(machine, certificate, roots))
    }

    /// Points the variables of a program that is about to start at files that have the CA. Later entries take precedence.
    pub(super) fn add_variables(&self, environment: &mut Vec<(String, String)>) {
        let added = self.0.lock().variables_for(environment);
        environment.extend(added);
    }

    /// Removes the CA, and writes what programs have changed in the overlay to the disk.
    pub(super) fn remove(&self) -> io::Result<()> {
        self.0.lock().remove()
    }

    /// Removes a CA that was inherited from another machine, which may belong to another tenant.
    pub(super) fn remove_unless_for(&self, machine: MachineId) {
        let mut state = self.0.lock();
        if state.machine != Some(machine) {
            report(state.remove());
        }
    }

    /// Runs `action` while the disk is up to date, and not covered by the overlay.
    pub(super) fn suspended<T>(&self, action: impl FnOnce() -> T) -> T {
        let mut state = self.0.lock();
        state.suspensions += 1;
        report(state.uncover());
        drop(state);
        let result = action();
        let mut state = self.0.lock();
        state.suspensions -= 1;
        report(state.refresh());
        result
    }

    fn install(&self, machine: MachineId, certificate: &str, roots: Option<Vec<u8>>) -> io::Result<()> {
        let mut state = self.0.lock();
        let addition = pem::addition(certificate);
        if state.addition == addition {
            state.machine = Some(machine);
            return roots.map_or(Ok(()), |roots| fs::write(ROOTS, roots));
        }
        state.remove()?;
        if state.events.is_none() {
            fs::create_dir_all(DIRECTORY)?;
            mount_new("tmpfs", DIRECTORY, "mode=755")?;
            let events = Arc::new(File::from(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?));
            state.events = Some(Arc::clone(&events));
            let shared = Arc::clone(&self.0);
            std::thread::Builder::new().spawn(move || watch(&shared, &events))?;
        }
        roots.map_or(Ok(()), |roots| fs::write(ROOTS, roots))?;
        fs::write(CERTIFICATE, certificate)?;
        state.machine = Some(machine);
        state.addition = addition;
        state.copies.iter_mut().for_each(BundleCopy::invalidate);
        report(state.refresh());
        let defaults = [variables::of_image(), variables::of_machine()].concat();
        let added = state.variables_for(&defaults);
        fs::write(
            VARIABLES,
            added.iter().flat_map(|(name, value)| [name.as_str(), "=", value.as_str(), "\0"]).collect::<String>(),
        )
    }
}

impl State {
    /// The files stay, without the CA, because the variables of running programs name them.
    fn remove(&mut self) -> io::Result<()> {
        if self.addition.is_empty() {
            return Ok(());
        }
        let saved = self.copies.iter_mut().try_for_each(|copy| copy.update(&self.addition)).and(self.uncover());
        self.machine = None;
        self.addition.clear();
        for copy in &mut self.copies {
            copy.invalidate();
            copy.update(&[])?;
        }
        fs::write(CERTIFICATE, "")?;
        fs::write(VARIABLES, "")?;
        saved
    }

    fn uncover(&mut self) -> io::Result<()> {
        self.extended = None;
        self.overlay.take().map_or(Ok(()), |overlay| overlay.unmount(&self.addition))
    }

    /// Adds the CA to the files that have changed. Fails with `WouldBlock` if a program is still writing one of them.
    fn refresh(&mut self) -> io::Result<()> {
        if self.addition.is_empty() {
            return Ok(());
        }
        let mut bundle = system_bundle();
        if bundle.is_none() {
            self.extended = None;
            // From the top down, so that no new directory is missed.
            for path in BUNDLES {
                let directories: Vec<&Path> =
                    Path::new(path).ancestors().skip(1).filter(|path| path.parent().is_some()).collect();
                directories.into_iter().rev().for_each(|directory| self.watch(directory));
            }
            bundle = system_bundle();
        }
        let mut result = bundle.as_deref().filter(|_| self.suspensions == 0).map_or(Ok(()), |bundle| self.extend(bundle));
        for copy in self.copies.iter_mut().filter(|copy| copy.path == FALLBACK) {
            copy.source = bundle.clone().unwrap_or_else(|| ROOTS.into());
        }
        for copy in &self.copies {
            self.watch(Path::new(DIRECTORY));
            copy.source.parent().into_iter().for_each(|directory| self.watch(directory));
        }
        for copy in &mut self.copies {
            result = result.and(copy.update(&self.addition));
        }
        result
    }

    /// Appends the CA to the system's bundle, in the overlay.
    fn extend(&mut self, bundle: &Path) -> io::Result<()> {
        let directory = bundle.parent().unwrap_or(bundle);
        let is_covered = self.overlay.as_ref().is_some_and(|overlay| overlay.directory() == directory);
        if is_covered && self.extended.as_ref().is_some_and(|(path, stamp)| path == bundle && Stamp::of(path) == Some(*stamp)) {
            return Ok(());
        }
        pem::check_complete(bundle)?;
        if !is_covered {
            self.uncover()?;
            self.overlay = Some(Overlay::mount(directory, Path::new(DIRECTORY))?);
            self.watch(directory);
        }
        self.extended = None;
        if !overlay::is_in_overlay(bundle) {
            return Err(io::Error::other(format!("another mount covers {}", bundle.display())));
        }
        if !is_covered || !pem::contains(&fs::read(bundle)?, &self.addition) {
            File::options().append(true).open(bundle)?.write_all(&self.addition)?;
        }
        self.extended = Stamp::of(bundle).map(|stamp| (bundle.to_owned(), stamp));
        Ok(())
    }

    fn watch(&self, directory: &Path) {
        if let Some(events) = &self.events {
            // The directory may not exist.
            let kinds = WatchFlags::CREATE | WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO;
            inotify::add_watch(&**events, directory, kinds).unwrap_or_default();
        }
    }

    /// Returns the variables that a program with this environment needs in addition.
    fn variables_for(&mut self, environment: &[(String, String)]) -> Vec<(String, String)> {
        if self.addition.is_empty() {
            return Vec::new();
        }
        let mut added = vec![("FARFORK_CA_FILE".to_owned(), CERTIFICATE.to_owned())];
        for name in BUNDLE_VARIABLES.into_iter().chain([NODE_VARIABLE]).chain(OVERRIDING_VARIABLES) {
            let own = environment.iter().rfind(|(other, _)| other == name).map(|(_, value)| Path::new(value));
            let value = match own.filter(|own| !own.as_os_str().is_empty()) {
                Some(own) if !own.is_absolute() || own.starts_with(DIRECTORY) || !own.is_file() => continue,
                Some(own) => self.copy_of(own),
                None if name == NODE_VARIABLE => CERTIFICATE.to_owned(),
                None if !BUNDLE_VARIABLES.contains(&name) => continue,
                // Not the system's bundle itself, which lacks the CA during a diff or merge.
                None => self.fallback(),
            };
            added.push((name.to_owned(), value));
        }
        report(self.refresh());
        added
    }

    fn copy_of(&mut self, source: &Path) -> String {
        if let Some(copy) = self.copies.iter().find(|copy| copy.source == source && copy.path != FALLBACK) {
            return copy.path.clone();
        }
        let path = format!("{DIRECTORY}/{}-{}", self.copies.len(), source.file_name().unwrap_or_default().display());
        self.copies.push(BundleCopy::new(source.to_owned(), path.clone()));
        path
    }

    fn fallback(&mut self) -> String {
        if self.copies.iter().all(|copy| copy.path != FALLBACK) {
            self.copies.push(BundleCopy::new(ROOTS.into(), FALLBACK.to_owned()));
        }
        FALLBACK.to_owned()
    }
}

/// Refreshes the files after each change in a watched directory.
fn watch(state: &Mutex<State>, mut events: &File) {
    let mut retry = None;
    loop {
        wait_for(&mut [PollFd::new(events, PollFlags::IN)], retry);
        while events.read(&mut [0; 4096]).is_ok_and(|count| count > 0) {}
        let result = state.lock().refresh();
        retry = result.as_ref().is_err_and(is_incomplete).then(|| Instant::now() + RETRY_INTERVAL);
        report(result);
    }
}

fn is_incomplete(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

fn report(result: io::Result<()>) {
    if let Some(error) = result.err().filter(|error| !is_incomplete(error)) {
        log(&format!("cannot update the trusted certificates: {error}"));
    }
}
