//! Reports kernel features that a node has to do without.

/// Logs each missing feature, with its effect and a remedy.
pub(super) fn log(host: &vm::Host) {
    if !vm::jail::has_landlock() {
        tracing::warn!(
            remedy = "add landlock to the kernel's lsm= parameter",
            "Landlock is unavailable: workers run without it"
        );
    }
    if !host.can_watch_memory() {
        tracing::warn!(
            remedy = "give this user access to /dev/userfaultfd (farfork doctor shows how)",
            "userfaultfd is unavailable: this node fetches and loads each image completely before it forks the image"
        );
    } else if !host.can_track_writes() {
        tracing::warn!(
            remedy = "use Linux 6.7 or newer",
            "the kernel cannot track writes: after scattered writes, a branch also copies the memory between them"
        );
    }
}
