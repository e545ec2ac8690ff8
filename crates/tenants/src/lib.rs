//! Users, quotas, secrets and usage of tenants. It neither starts machines nor stores images.
#![forbid(unsafe_code)]

pub mod accounts;
pub mod quotas;
pub mod secrets;
pub mod usage;
pub mod users;
