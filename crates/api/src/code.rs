//! Error codes, which programs match on. A code never changes its meaning, and none is ever removed.

use strum::{EnumIter, EnumString, IntoEnumIterator, IntoStaticStr};

/// What went wrong, in an answer's `error.code`. The first paragraph of each says what it means, the second what to do about it:
/// docs/reference/errors.md is made of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumIter, EnumString, IntoStaticStr)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorCode {
    /// Several machines, images, nodes or jobs have an id that ends in the given digits.
    ///
    /// Give more digits from the end of the id; the message lists the candidates.
    AmbiguousId,
    /// The audit log cannot be written, so the node changes nothing for anybody. Machines run on.
    ///
    /// Make room on the disk with the node's data directory; the node then goes on by itself.
    AuditFailed,
    /// This voter cannot sign certificates, since it could not read the passphrase of the cluster's authority when it
    /// started.
    ///
    /// Start it with `--ca-passphrase-file`, or ask another voter.
    AuthoritySealed,
    /// An address is not of the form `HOST:PORT`.
    ///
    /// Write `192.0.2.7:7117`, `node-7.example:7117` or `[2001:db8::7]:7117`.
    BadAddress,
    /// A certificate is malformed, too long, expired, or the node's own.
    ///
    /// Give what `farfork trust show` prints on the other node.
    BadCertificate,
    /// The number of machines is 0, or larger than one request may ask for.
    ///
    /// Ask for 1 to 10,000, in several requests if need be.
    BadCount,
    /// The digest of an image is malformed: it has 64 hex digits.
    ///
    /// `farfork image digest ID` prints it on a node that has the image.
    BadDigest,
    /// The request names no nodes that hold the image, or more than 16.
    ///
    /// Name 1 to 16 of them, each as `HOST:PORT`.
    BadHolders,
    /// An id is malformed: it has 4 or more hex digits.
    ///
    /// Copy it from `farfork ls` or `farfork image ls`.
    BadId,
    /// The image is damaged, or this host's CPU cannot run it.
    ///
    /// The message says which. Load an intact copy, or fork the image on a node with a suitable CPU.
    BadImage,
    /// The body of the request is not JSON of the shape that the route takes.
    ///
    /// Compare it with the fields in the API reference; the message says where it differs.
    BadJson,
    /// The memory limit is 0.
    ///
    /// Leave the limit out, or give a larger one.
    BadLimit,
    /// The memory size is 0, too large, or not a multiple of 2 MiB.
    ///
    /// Give a multiple of 2 MiB.
    BadMemory,
    /// Another node sent a message that this version does not understand.
    ///
    /// Run the same version of farfork on both nodes.
    BadMessage,
    /// A name has characters or a length that names may not have.
    ///
    /// Use 1 to 64 of `a-z 0-9 . _ -`, beginning with a letter or digit.
    BadName,
    /// Some other part of the request is wrong, such as a query parameter, or two fields that exclude each other.
    ///
    /// The message says what; the API reference has what each route takes.
    BadRequest,
    /// The name of a tenant is malformed, or the number of tenants is not allowed.
    ///
    /// Leave the tenant out for the one called `default`, or write it as on the other node.
    BadTenant,
    /// The number of virtual CPUs is not allowed for this guest.
    ///
    /// Ask for 1 to 8; a Linux guest has 1.
    BadVcpus,
    /// The body of the request is longer than the route takes.
    ///
    /// Split it into several requests.
    BodyTooLarge,
    /// Too many requests wait for this node already.
    ///
    /// Wait a little, and send the request again.
    Busy,
    /// The request came too late for whoever had sent it, and was not carried out.
    ///
    /// Send it again.
    DeadlineExceeded,
    /// The machine has ended; `reason` says why.
    ///
    /// Fork another one.
    Ended,
    /// The host has not enough memory, processes or file descriptors left.
    ///
    /// End machines, remove images, or ask for fewer or smaller machines.
    Exhausted,
    /// The caller is known, but may not do this.
    ///
    /// `farfork whoami` shows what the caller may do; an admin of the cluster can change it.
    Forbidden,
    /// A Linux guest did not do what was asked of it, or the files that it is built from are not usable.
    ///
    /// The message has the stage and the guest's last words; `farfork logs ID` has all that it printed.
    Guest,
    /// This host lacks something that the request needs, such as `/dev/kvm`, a kernel feature or a privilege.
    ///
    /// `farfork doctor` lists what is missing, and how to get it.
    Host,
    /// Something failed inside farfork.
    ///
    /// Look for the cause in the node's log, and report it.
    Internal,
    /// The node cannot write the cluster's log, and takes no part in decisions any more. Its machines run on.
    ///
    /// Make room on its disk, then start the node again.
    LogFailed,
    /// The route exists, but not with this HTTP method.
    ///
    /// The header `Allow` lists its methods.
    MethodNotAllowed,
    /// There is an image, a template or a node of this name already.
    ///
    /// Take another name, or remove what has it.
    NameTaken,
    /// Another node was asked and did not answer in time: it may have done what was asked.
    ///
    /// `farfork ls` shows what was done. Then ask again if need be.
    NoAnswer,
    /// The request is about a cluster, and this node is in none.
    ///
    /// Begin one with `farfork cluster init`, or join one with `farfork cluster join`.
    NoCluster,
    /// The request asks for machines with a network, and this node has none for guests.
    ///
    /// Start the node with `--guest-network`.
    NoGuestNetwork,
    /// This build of farfork cannot take part in a network of nodes.
    ///
    /// Use one that was built with all features.
    NoNetwork,
    /// The request asks for machines with a network, and their template was built without a network card.
    ///
    /// Build the template with `--network`, or fork without it.
    NoNetworkCard,
    /// No node of the cluster has room for some of the machines.
    ///
    /// `farfork explain` shows what each node lacks. Ask for fewer machines, or add nodes.
    NoPlace,
    /// Fewer than half of the cluster's voters can be reached. Nothing was done.
    ///
    /// Ask again. If it stays so, `farfork node ls --stale` shows which voters are away.
    NoQuorum,
    /// Only a voter may do this, and the node that was asked is a learner.
    ///
    /// Ask a voter.
    NotAVoter,
    /// The node listens on all its addresses, and does not know at which one others reach it.
    ///
    /// Start it with `--advertise HOST:PORT`.
    NotAdvertised,
    /// The node does not listen for others, so they cannot read its images.
    ///
    /// Start it with `--listen ADDRESS:PORT`.
    NotListening,
    /// The machine is not ready yet, or has no agent; or the task has not ended.
    ///
    /// Ask again a moment later; `farfork show ID` or `farfork job show ID` has the state.
    NotReady,
    /// Some of the image's memory is still on other nodes.
    ///
    /// Wait until all of it is here: `farfork watch ID`.
    NotSettled,
    /// One of two nodes does not trust the other with images of this tenant.
    ///
    /// On the node that refused: `farfork trust add FILE --tenant NAME`.
    NotTrusted,
    /// The request asks for children that prove their memory, and this image's guest cannot do that.
    ///
    /// Fork without `verify`, or fork the probe guest.
    NotVerifiable,
    /// The node is already trusted, with another certificate.
    ///
    /// Find out why it has a new one. Then remove the old one with `farfork trust rm`, and add the new one.
    OtherCertificate,
    /// The image belongs to another tenant than the request says.
    ///
    /// Leave the tenant out, or name the image's own.
    OtherTenant,
    /// The cluster was asked and did not answer in time: the request may have been carried out, or may still be.
    ///
    /// Send it again with the same `key`: nothing is done twice.
    OutcomeUnknown,
    /// No node that answers has the output of this task.
    ///
    /// Start the nodes again that kept it (`farfork explain JOB TASK` names them), or run the task again.
    OutputLost,
    /// The `program` of a template to build cannot be started: it, its user or its directory is missing, or it may not be run.
    ///
    /// Correct the image, or name another command with `--warm` or `--main`.
    ProgramNotStarted,
    /// The state of the cluster does not allow this, or another node refused it.
    ///
    /// The message has the reason.
    Refused,
    /// The body of the request did not arrive within 10 s.
    ///
    /// Send it at once.
    SlowRequest,
    /// No node is left that can supply the rest of the image's memory.
    ///
    /// Start the nodes that hold the image, then fork it again.
    SourceLost,
    /// The node is shutting down.
    ///
    /// Ask again when it is back, or ask another node.
    Stopping,
    /// The node cannot read or write its data directory.
    ///
    /// Check that disk; the message names the file.
    Store,
    /// There is no room on the disk with the node's data directory. No partial file is left.
    ///
    /// Remove saved images or templates, or make room otherwise.
    StoreFull,
    /// The node trusts 4,096 others already, which is the limit.
    ///
    /// Remove those that are gone: `farfork trust rm`.
    TooManyNodes,
    /// The caller is not known: the token or certificate is missing, wrong or expired.
    ///
    /// Send a token that `farfork user add` printed, or a certificate that it was given.
    Unauthorized,
    /// The request can never fit: it asks for more memory than the host has, or sets a limit below what a machine needs.
    ///
    /// Ask for less memory, or set a higher limit.
    Unfit,
    /// The node has no image with this id, digest or name.
    ///
    /// `farfork image ls` lists images; a saved one is loaded by `farfork image load`.
    UnknownImage,
    /// The cluster has no such job, or the job no such task.
    ///
    /// `farfork job ls` lists jobs. They are forgotten a day after they ended.
    UnknownJob,
    /// The node has no machine with this id.
    ///
    /// `farfork ls --all` lists machines, including those that have ended.
    UnknownMachine,
    /// There is no node with this name or id.
    ///
    /// `farfork node ls` and `farfork trust ls` list nodes.
    UnknownNode,
    /// The API has no such path.
    ///
    /// The API reference lists the routes.
    UnknownRoute,
    /// There is no template of this name.
    ///
    /// `farfork template ls` lists templates; `farfork template build` makes one.
    UnknownTemplate,
    /// Another node cannot be reached. It was not asked.
    ///
    /// Check that it runs, and that UDP packets get through to its port.
    Unreachable,
    /// A child's memory does not match its image, or the child could not prove that it does.
    ///
    /// Do not use the child. Test the host's memory, and report it with the node's log.
    WrongProof,
}

impl ErrorCode {
    /// The code as it is written in an answer.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// The code that an answer contains; `None` for codes of newer versions.
    #[must_use]
    pub fn of(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

/// All error codes.
pub fn codes() -> impl Iterator<Item = ErrorCode> {
    ErrorCode::iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_read_as_they_are_written() {
        assert_eq!(ErrorCode::NotAVoter.as_str(), "NOT_A_VOTER");
        for code in codes() {
            assert_eq!(ErrorCode::of(code.as_str()), Some(code));
        }
        assert_eq!(ErrorCode::of("OF_A_NEWER_VERSION"), None);
    }
}
