//! Error codes, which programs match on. A code never changes its meaning, and none is ever removed.

use strum::{EnumIter, EnumString, IntoEnumIterator, IntoStaticStr};

/// Value of `error.code` in an error response. Each variant has two paragraphs, the meaning and the remedy, from which
/// docs/reference/errors.md is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, EnumString, IntoStaticStr)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorCode {
    /// The given digits match the ID of more than one machine, image, node or job.
    ///
    /// Give more digits from the end of the ID, or an ID in place of a name; the message lists the candidates.
    AmbiguousId,
    /// The audit log cannot be written, so the node rejects every request that changes state. Machines keep running.
    ///
    /// Free space on the disk of the node's data directory; the node then recovers by itself.
    AuditFailed,
    /// This voter cannot sign certificates, because it could not read the CA passphrase when it started.
    ///
    /// Start it with `--ca-passphrase-file`, or send the request to another voter.
    AuthoritySealed,
    /// An address is not of the form `HOST:PORT`.
    ///
    /// Write `192.0.2.7:7117`, `node-7.example:7117` or `[2001:db8::7]:7117`.
    BadAddress,
    /// A certificate is malformed, too long, expired, or the node's own.
    ///
    /// Use the output of `farfork trust show` on the other node.
    BadCertificate,
    /// The number of machines is 0, or exceeds the limit for one request.
    ///
    /// Request 1 to 10,000 machines, in several requests if necessary.
    BadCount,
    /// An image digest is invalid: it must have 64 hex digits.
    ///
    /// `farfork image digest ID` prints it on a node that has the image.
    BadDigest,
    /// The request names no nodes that hold the image, or more than 16.
    ///
    /// Name 1 to 16 of them, each as `HOST:PORT`.
    BadHolders,
    /// An ID is invalid: it must have 4 or more hex digits.
    ///
    /// Copy it from `farfork ls` or `farfork image ls`.
    BadId,
    /// The image is corrupt, or this host's CPU cannot run it.
    ///
    /// The message says which. Run `farfork store scrub` or import an intact copy, or fork the image on a node with a suitable CPU.
    BadImage,
    /// The request body is not valid JSON, or does not match the route's schema.
    ///
    /// Compare it with the fields in the API reference; the message says where it differs.
    BadJson,
    /// The memory limit is 0.
    ///
    /// Omit the limit, or give a larger one.
    BadLimit,
    /// The memory or disk size is 0, too large, or not a multiple of 2 MiB.
    ///
    /// Give a multiple of 2 MiB.
    BadMemory,
    /// Another node sent a message that this version does not understand.
    ///
    /// Run the same version of farfork on both nodes.
    BadMessage,
    /// A name has invalid characters or an invalid length.
    ///
    /// Use 1 to 64 of `a-z 0-9 . _ -`, beginning with a letter or digit.
    BadName,
    /// Another part of the request is invalid, such as a query parameter or two mutually exclusive fields.
    ///
    /// The message names the problem; the API reference lists each route's parameters.
    BadRequest,
    /// A tenant name is invalid, or the number of tenants is out of range.
    ///
    /// Omit the tenant to use `default`, or spell it as on the other node.
    BadTenant,
    /// The number of virtual CPUs is not allowed for this guest.
    ///
    /// Request 1 to 8, or up to 32 for a Linux guest on KVM.
    BadVcpus,
    /// The request body exceeds the route's size limit.
    ///
    /// Split it into several requests.
    BodyTooLarge,
    /// A Dockerfile or its context is invalid, one of its steps failed, or an image cannot be unpacked.
    ///
    /// The message has the file and line, and the step's last output.
    BuildFailed,
    /// Too many requests are already queued on this node.
    ///
    /// Retry after a short delay.
    Busy,
    /// The request's deadline passed before it was started, so it was not carried out.
    ///
    /// Retry the request.
    DeadlineExceeded,
    /// The machine has exited; `reason` says why.
    ///
    /// Fork a new machine.
    Ended,
    /// The host is out of memory, processes or file descriptors.
    ///
    /// Kill machines, remove images, or request fewer or smaller machines.
    Exhausted,
    /// Permission denied: the caller is authenticated but lacks the required rights.
    ///
    /// `farfork whoami` shows the caller's rights; a cluster admin can change them.
    Forbidden,
    /// An operation in a Linux guest failed, or the files that the guest is built from are unusable.
    ///
    /// The message has the stage and the guest's last output; `farfork logs ID` shows its console.
    Guest,
    /// This host lacks something that the request needs, such as `/dev/kvm`, a kernel feature or a privilege.
    ///
    /// `farfork doctor` lists what is missing, and how to get it.
    Host,
    /// An internal error occurred in farfork.
    ///
    /// Look for the cause in the node's log, and report it.
    Internal,
    /// The node cannot write the cluster's Raft log and no longer takes part in consensus. Its machines keep running.
    ///
    /// Free space on its disk, then restart the node.
    LogFailed,
    /// The route exists, but not with this HTTP method.
    ///
    /// The header `Allow` lists its methods.
    MethodNotAllowed,
    /// A machine, image, template, volume, network or node with this name already exists.
    ///
    /// Choose another name, or remove the existing one.
    NameTaken,
    /// Connected machines run on one node, and other members of the machine's private networks run on a different one.
    ///
    /// Leave the choice of the node to the cluster. `farfork network ls` shows where members run.
    NetworkElsewhere,
    /// The private network has running or paused members.
    ///
    /// Remove them first; `farfork network ls` lists them.
    NetworkInUse,
    /// The state that a diff or merge starts from no longer exists, or the machines have no common ancestor.
    ///
    /// Name a checkpoint or template to start from: `farfork diff OLD NEW`, or `farfork merge --base OLD`.
    NoAncestor,
    /// Another node did not respond in time. It may have carried out the request.
    ///
    /// Check the outcome with `farfork ls`, then retry if necessary.
    NoAnswer,
    /// The request needs a cluster, and this node is not in one.
    ///
    /// Create one with `farfork cluster init`, or join one with `farfork cluster join`.
    NoCluster,
    /// The request needs a guest network, and this node has none.
    ///
    /// Start the node with `--guest-router`, or with `--guest-network`.
    NoGuestNetwork,
    /// This build of farfork cannot take part in a network of nodes.
    ///
    /// Use a build with all features.
    NoNetwork,
    /// The request needs a guest network, and the template was built without a network interface.
    ///
    /// Build the template with `--network`, or fork without it.
    NoNetworkCard,
    /// No node of the cluster has room for some of the machines.
    ///
    /// `farfork explain` shows what each node lacks. Request fewer machines, or add nodes.
    NoPlace,
    /// The cluster has no quorum: a majority of its voters is unreachable. Nothing was changed.
    ///
    /// Retry. If the error persists, `farfork node ls --stale` shows which voters are down.
    NoQuorum,
    /// Only a voter can serve this request, and this node is a learner.
    ///
    /// Send the request to a voter.
    NotAVoter,
    /// The node listens on all interfaces and has no address to advertise to other nodes.
    ///
    /// Start it with `--advertise HOST:PORT`.
    NotAdvertised,
    /// The node does not listen for other nodes, so they cannot read its images.
    ///
    /// Start it with `--listen ADDRESS:PORT`.
    NotListening,
    /// The machine is not ready yet or has no agent, or the task has not finished.
    ///
    /// Retry shortly; `farfork show ID` or `farfork job show ID` shows the state.
    NotReady,
    /// Some of the image's memory is still on other nodes.
    ///
    /// Wait for the transfer to finish: `farfork watch ID`.
    NotSettled,
    /// The node accepts only signed templates, and the artifact has no valid signature from one of its keys.
    ///
    /// Push the template with `--sign KEY`, or start the node with the publisher's public key as `--template-key`.
    NotSigned,
    /// One of two nodes does not trust the other with images of this tenant.
    ///
    /// On the node that refused: `farfork trust add FILE --tenant NAME`.
    NotTrusted,
    /// The request sets `verify`, and this image's guest cannot verify its memory.
    ///
    /// Fork without `verify`, or fork the probe guest.
    NotVerifiable,
    /// The node is already trusted, with another certificate.
    ///
    /// Find out why its certificate changed. Then remove the old one with `farfork trust rm`, and add the new one.
    OtherCertificate,
    /// The image belongs to a different tenant than the request names.
    ///
    /// Omit the tenant, or name the image's tenant.
    OtherTenant,
    /// The cluster did not respond in time: the request may have been carried out, or may still be.
    ///
    /// Retry with the same `key`, which makes the request idempotent.
    OutcomeUnknown,
    /// No reachable node has the output of this task.
    ///
    /// Restart the nodes that stored it (`farfork explain JOB TASK` names them), or run the task again.
    OutputLost,
    /// The program of a template build or of `exec` cannot be started: the executable, its user or its directory is missing, or it
    /// is not executable.
    ///
    /// Fix the image, or name another command; for a build, with `--warm` or `--main`.
    ProgramNotStarted,
    /// The request would exceed a quota of the tenant, which the message names.
    ///
    /// `farfork quota ls` shows limits and their use. Free something, wait for room with `--wait`, or ask a cluster admin.
    QuotaExceeded,
    /// The state of the cluster does not allow this, or another node refused it.
    ///
    /// The message has the reason.
    Refused,
    /// A container registry is unreachable, refused the request, or sent an invalid response.
    ///
    /// The message has the cause. Check the reference, and log in with `docker login`.
    Registry,
    /// The request body did not arrive within 10 s.
    ///
    /// Send the body without delay.
    SlowRequest,
    /// No node is left that can supply the rest of the image's memory.
    ///
    /// Start the nodes that hold the image, then fork it again.
    SourceLost,
    /// The node is shutting down.
    ///
    /// Retry after it has restarted, or use another node.
    Stopping,
    /// The node cannot read or write its data directory.
    ///
    /// Check that disk; the message names the file.
    Store,
    /// The disk of the node's data directory is full, or the store has reached `--store-limit`. No partial image is left behind.
    ///
    /// Remove templates (`farfork store` shows what each would free), run `farfork store gc`, or provide more space.
    StoreFull,
    /// The node already trusts the maximum of 4,096 other nodes.
    ///
    /// Remove unused nodes with `farfork trust rm`.
    TooManyNodes,
    /// Authentication failed: the token or certificate is missing, invalid or expired.
    ///
    /// Send a token that `farfork user add` printed, or a certificate that was registered with it.
    Unauthorized,
    /// The request can never be satisfied: it needs more memory than the host has, or sets a limit below what a machine needs.
    ///
    /// Request less memory, or set a higher limit.
    Unfit,
    /// The checkpoint was not found. It may have expired, or newer ones may have replaced it.
    ///
    /// `farfork log ID` lists a machine's checkpoints.
    UnknownCheckpoint,
    /// The machine has no file or directory at this path.
    ///
    /// Check the path; a relative one starts in the user's home.
    UnknownFile,
    /// The node has no image with this ID, digest or name.
    ///
    /// `farfork image ls` lists images; a saved one is loaded by `farfork image load`.
    UnknownImage,
    /// The job, or the task of the job, was not found.
    ///
    /// `farfork job ls` lists jobs. They are removed a day after they finish.
    UnknownJob,
    /// The node has no machine with this ID.
    ///
    /// `farfork ls --all` lists machines, including those that have exited.
    UnknownMachine,
    /// There is no private network with this name.
    ///
    /// `farfork network ls` lists networks; `farfork network create` creates one.
    UnknownNetwork,
    /// There is no node with this name or ID.
    ///
    /// `farfork node ls` and `farfork trust ls` list nodes.
    UnknownNode,
    /// The API has no such path.
    ///
    /// The API reference lists the routes.
    UnknownRoute,
    /// There is no secret with this name.
    ///
    /// `farfork secret ls` lists secrets; `farfork secret set` stores one.
    UnknownSecret,
    /// There is no template with this name.
    ///
    /// `farfork template ls` lists templates; `farfork template build` creates one.
    UnknownTemplate,
    /// There is no volume with this name.
    ///
    /// `farfork volume ls` lists volumes; `farfork volume create` creates one.
    UnknownVolume,
    /// Another node is unreachable. The request was not sent to it.
    ///
    /// Check that it is running, and that UDP packets reach its port.
    Unreachable,
    /// A running or paused machine writes to the volume. Meanwhile no other can, and the volume cannot be removed.
    ///
    /// Detach the volume from that machine, kill the machine, or mount the volume with the mode `ro` or `cow`.
    VolumeInUse,
    /// A child's memory does not match its image, or the child could not prove that it does.
    ///
    /// Do not use the child. Test the host's memory, and report it with the node's log.
    WrongProof,
}

impl ErrorCode {
    /// Returns the code as it appears in a response.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Parses the code of a response; `None` for a code that only newer versions know.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

/// Returns all error codes.
pub fn codes() -> impl Iterator<Item = ErrorCode> {
    ErrorCode::iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_round_trip() {
        assert_eq!(ErrorCode::NotAVoter.as_str(), "NOT_A_VOTER");
        for code in codes() {
            assert_eq!(ErrorCode::of(code.as_str()), Some(code));
        }
        assert_eq!(ErrorCode::of("OF_A_NEWER_VERSION"), None);
    }
}
