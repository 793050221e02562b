//! Certificate tests: key rotation under load, and expiry over five simulated years.

mod clients;
mod cluster_time;
mod expiry;
mod rotation;
