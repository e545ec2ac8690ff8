//! HTTP status of each error code.

use hyper::StatusCode;

use crate::ErrorCode;

/// Returns the HTTP status of responses with this error code.
#[must_use]
pub fn status(code: ErrorCode) -> StatusCode {
    use ErrorCode as Code;
    match code {
        Code::BadAddress
        | Code::BadCertificate
        | Code::BadCount
        | Code::BadDigest
        | Code::BadHolders
        | Code::BadId
        | Code::BadJson
        | Code::BadLimit
        | Code::BadMemory
        | Code::BadMessage
        | Code::BadName
        | Code::BadRequest
        | Code::BadTenant
        | Code::BadVcpus
        | Code::Unfit => StatusCode::BAD_REQUEST,
        Code::Unauthorized => StatusCode::UNAUTHORIZED,
        Code::Forbidden | Code::NotAVoter | Code::NotTrusted => StatusCode::FORBIDDEN,
        Code::UnknownCheckpoint
        | Code::UnknownFile
        | Code::UnknownImage
        | Code::UnknownJob
        | Code::UnknownMachine
        | Code::UnknownNetwork
        | Code::UnknownNode
        | Code::UnknownRoute
        | Code::UnknownSecret
        | Code::UnknownTemplate
        | Code::UnknownVolume => StatusCode::NOT_FOUND,
        Code::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        Code::SlowRequest => StatusCode::REQUEST_TIMEOUT,
        Code::AmbiguousId
        | Code::AuthoritySealed
        | Code::Ended
        | Code::NameTaken
        | Code::NetworkElsewhere
        | Code::NetworkInUse
        | Code::NoAncestor
        | Code::NoCluster
        | Code::NoGuestNetwork
        | Code::NoNetwork
        | Code::NotAdvertised
        | Code::NotListening
        | Code::NotReady
        | Code::NotSettled
        | Code::OtherCertificate
        | Code::OtherTenant
        | Code::OutputLost
        | Code::Refused
        | Code::TooManyNodes
        | Code::VolumeInUse => StatusCode::CONFLICT,
        Code::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Code::BadImage
        | Code::BuildFailed
        | Code::Guest
        | Code::NoNetworkCard
        | Code::NotSigned
        | Code::NotVerifiable
        | Code::ProgramNotStarted
        | Code::WrongProof => StatusCode::UNPROCESSABLE_ENTITY,
        Code::Busy | Code::QuotaExceeded => StatusCode::TOO_MANY_REQUESTS,
        Code::Internal | Code::Store => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Registry | Code::SourceLost | Code::Unreachable => StatusCode::BAD_GATEWAY,
        Code::AuditFailed
        | Code::Exhausted
        | Code::Host
        | Code::LogFailed
        | Code::NoPlace
        | Code::NoQuorum
        | Code::Stopping => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded | Code::NoAnswer | Code::OutcomeUnknown => StatusCode::GATEWAY_TIMEOUT,
        Code::StoreFull => StatusCode::INSUFFICIENT_STORAGE,
    }
}
