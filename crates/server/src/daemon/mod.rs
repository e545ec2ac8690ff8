//! Startup and shutdown of a node. [`run`] takes plain [`Settings`], and knows nothing of the command line.

mod bucket;
mod error;
mod gateway;
mod https;
mod log;
mod monitor;
mod network;
mod node;
mod settings;
mod stop_request;

pub use self::error::StartError;
pub use self::network::capacity;
pub use self::node::run;
pub use self::settings::{CertificateFiles, GatewaySettings, HttpsSettings, LogFormat, Settings};
pub use stop_request::StopRequest;
