//! Users, quotas, secrets, records and usage of tenants. It neither starts machines nor stores images.
#![forbid(unsafe_code)]

pub mod accounts;
pub mod quotas;
pub mod records;
pub mod secrets;
pub mod usage;
pub mod users;
