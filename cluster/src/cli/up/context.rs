//! The context through which commands and clients find the cluster of `farfork up`.

use std::path::Path;

use crate::cli::contexts::{ContextError, Contexts, Entry, UP, has_default_node};

/// Makes a socket the current context, unless this user has another node or context. Returns whether commands now use it.
pub(super) fn adopt(socket: &Path) -> bool {
    if ["FARFORK_SOCKET", "FARFORK_CONTEXT"].iter().any(|name| std::env::var_os(name).is_some()) || has_default_node() {
        return false;
    }
    let adopting = || {
        let mut contexts = Contexts::read()?;
        let own = contexts.contexts.remove(UP).and_then(|entry| entry.socket);
        if own.as_deref() == Some(socket) && contexts.current.as_deref() == Some(UP) {
            return Ok(true);
        }
        // The socket of another local cluster exists while that cluster runs.
        if !contexts.contexts.is_empty() || own.is_some_and(|other| other != socket && other.exists()) {
            return Ok(false);
        }
        contexts.add(UP, Entry { socket: Some(socket.to_owned()), ..Entry::default() })?;
        contexts.write().map(|()| true)
    };
    adopting().unwrap_or_else(|error| warn(&error))
}

/// Removes the context, if its socket is in this directory.
pub(super) fn remove(directory: &Path) {
    let removing = || {
        let mut contexts = Contexts::read()?;
        let socket = contexts.contexts.remove(UP).and_then(|entry| entry.socket);
        if !socket.is_some_and(|socket| socket.starts_with(directory)) {
            return Ok(false);
        }
        contexts.current.take_if(|current| current == UP);
        contexts.write().map(|()| true)
    };
    removing().unwrap_or_else(|error| warn(&error));
}

/// The cluster works without its context.
fn warn(error: &ContextError) -> bool {
    if !matches!(error, ContextError::Path(_)) {
        stderr_line!("warning: cannot update the context {UP}: {error}");
    }
    false
}
