//! Makes Python and Node.js load the hooks in `deploy/guest/runtime`, which reseed their generators on SIGURG.
//!
//! Every Python searches `lib/python3N.zip` of its installation first, also in a virtual environment. That file does not usually
//! exist, so it becomes a link to the directory of the hook. Unlike `PYTHONPATH`, a link cannot be replaced by a script, and does
//! not hide a default such as `${PYTHONPATH:-/app}`. Node.js has no such file, so it gets `NODE_OPTIONS`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal};

use crate::build::BUILD_MODE;
use crate::guest::variables;

/// The directory of the hooks and the main programs.
pub(in crate::guest) const RUNTIME: &str = "/usr/lib/farfork";
/// The directories below a home in which version managers keep installations, which need not be on the `PATH`.
const INSTALLATIONS: [&str; 3] = [".local/share/uv/python", ".nvm/versions/node", ".pyenv/versions"];
/// Python caches the compiled hook here, where that is no change of the disk.
const BYTECODE: &str = "/dev/.farfork-bytecode";
/// The search for interpreters is repeated once the disk has this many files more or fewer.
const INSTALLATION_FILES: u64 = 16;

/// The outcome of the last search for interpreters.
#[derive(Default)]
pub(in crate::guest) struct Hooks(Mutex<Search>);

#[derive(Default)]
struct Search {
    free_inodes: u64,
    has_node: bool,
}

impl Hooks {
    /// Prepares the start of a program with this environment, in which the last entry of a name counts. A template's command may
    /// install the Node.js that it starts, so `is_in_template` stands for one.
    pub(in crate::guest) fn add_to(&self, environment: &mut Vec<(String, String)>, is_in_template: bool) {
        // The steps of a Dockerfile are never forked.
        if std::env::var_os(BUILD_MODE).is_some() {
            return;
        }
        let has_node = self.install();
        let given = |name: &str| environment.iter().rfind(|(other, _)| other == name).map_or("", |(_, value)| value);
        let options = format!("--require={RUNTIME}/reseed.js {}", given("NODE_OPTIONS"));

        // Such a module precedes the link. The hook imports it.
        let search_path = given("PYTHONPATH").to_owned();
        let has_module = |directory: &str| !directory.is_empty() && Path::new(directory).join("sitecustomize.py").exists();
        if search_path.split(':').any(has_module) {
            environment.push(("PYTHONPATH".to_owned(), format!("{RUNTIME}:{search_path}")));
        }

        // Node.js does not start without a file that it is to preload.
        if (has_node || is_in_template) && Path::new(RUNTIME).join("reseed.js").exists() {
            environment.push(("NODE_OPTIONS".to_owned(), options.trim_end().to_owned()));
        }
    }

    /// Links the hook into each Python that has been installed since the last call. Returns whether there is a Node.js.
    pub(super) fn install(&self) -> bool {
        let mut search = self.0.lock();
        let free_inodes = rustix::fs::statfs("/").map_or(0, |disk| disk.f_ffree);
        if free_inodes.abs_diff(search.free_inodes) < INSTALLATION_FILES {
            return search.has_node;
        }

        // These exist already after the first search. A full or read-only disk has no hooks.
        let _ = fs::create_dir(BYTECODE);
        let _ = symlink(BYTECODE, Path::new(RUNTIME).join("__pycache__"));
        let prefixes = prefixes();
        for link in prefixes.iter().flat_map(|prefix| python_links(prefix)) {
            let _ = symlink(RUNTIME, link);
        }

        let has_node = prefixes.iter().any(|prefix| prefix.join("bin/node").exists());
        *search = Search { free_inodes, has_node };
        has_node
    }
}

/// Whether this is one of the links that [`Hooks::install`] makes.
pub(in crate::guest) fn is_link(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "zip") && fs::read_link(path).is_ok_and(|to| to == Path::new(RUNTIME))
}

/// Whether a process is an interpreter that handles the hook's signal.
pub(super) fn is_loaded(pid: Pid) -> bool {
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    if !["python", "node"].iter().any(|interpreter| name.starts_with(interpreter)) {
        return false;
    }

    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
    caught.is_some_and(|mask| mask & (1 << (Signal::URG.as_raw() - 1)) != 0)
}

/// Lists the directories that may have an interpreter's `bin` and `lib`. Those on volumes are left alone.
fn prefixes() -> BTreeSet<PathBuf> {
    let of_image = variables::of_image();
    let all = variables::DEFAULTS.into_iter().chain(of_image.iter().map(|(name, value)| (&**name, &**value)));
    let on_path = all.filter(|(name, _)| *name == "PATH").flat_map(|(_, value)| std::env::split_paths(value));

    let mut prefixes = BTreeSet::from_iter(children(Path::new("/opt")));
    for home in children(Path::new("/home")).into_iter().chain([PathBuf::from("/root")]) {
        prefixes.extend(INSTALLATIONS.iter().flat_map(|directory| children(&home.join(directory))));
    }
    for directory in on_path {
        // The interpreter of a virtual environment is a link into its installation.
        let linked = directory.join("python3").canonicalize().ok();
        prefixes.extend(linked.and_then(|program| Some(program.parent()?.parent()?.to_owned())));
        prefixes.extend(directory.parent().map(Path::to_owned));
    }
    let of_conda: Vec<PathBuf> = prefixes.iter().flat_map(|prefix| children(&prefix.join("envs"))).collect();
    prefixes.extend(of_conda);

    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let root = device(Path::new("/"));
    prefixes.retain(|prefix| device(prefix) == root);
    prefixes
}

/// Returns the path of the link for each standard library below `prefix`.
fn python_links(prefix: &Path) -> Vec<PathBuf> {
    let mut links = Vec::new();
    for library in ["lib", "lib64"].iter().flat_map(|name| children(&prefix.join(name))) {
        let version = library.file_name().and_then(|name| name.to_str()?.strip_prefix("python3."));
        if let Some(version) = version.filter(|_| library.join("os.py").exists()) {
            links.push(library.with_file_name(format!("python3{version}.zip")));
        }
    }
    links
}

fn children(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_standard_library_gets_a_link() {
        let prefix = tempfile::tempdir().unwrap();
        for file in ["lib/python3.9/os.py", "lib64/python3.14t/os.py", "lib/python3.12/site-packages", "lib/python2.7/os.py"] {
            let path = prefix.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }

        let links = ["lib/python39.zip", "lib64/python314t.zip"].map(|name| prefix.path().join(name));
        assert_eq!(python_links(prefix.path()), links);

        symlink(RUNTIME, &links[0]).unwrap();
        fs::write(&links[1], "").unwrap();
        assert_eq!(links.map(|link| is_link(&link)), [true, false]);
    }
}
