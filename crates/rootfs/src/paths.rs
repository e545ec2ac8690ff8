//! Where container tools keep registry credentials and CA certificates.

use std::path::PathBuf;

/// Returns the files that may hold registry credentials, in the order in which container tools search them.
pub(crate) fn registry_credentials() -> Vec<PathBuf> {
    if let Some(named) = variable("REGISTRY_AUTH_FILE") {
        return vec![named];
    }
    let session = match variable("XDG_RUNTIME_DIR") {
        Some(runtime) => runtime.join("containers/auth.json"),
        None => PathBuf::from(format!("/run/containers/{}/auth.json", rustix::process::geteuid().as_raw())),
    };
    let settings = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    let docker = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    let files =
        [Some(session), settings.map(|all| all.join("containers/auth.json")), docker.map(|all| all.join("config.json"))];
    files.into_iter().flatten().collect()
}

/// Returns the directories in which container tools look for the CA certificates of a registry.
pub(crate) fn registry_certificates(registry: &str) -> Vec<PathBuf> {
    let own = variable("HOME").map(|home| home.join(".config/containers/certs.d"));
    let all = [own, Some("/etc/containers/certs.d".into()), Some("/etc/docker/certs.d".into())];
    all.into_iter().flatten().map(|directory| directory.join(registry)).collect()
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
