//! Areas that only `make long` tests.

mod bundle;
mod fault_injection;
mod recovery;
mod snapshot;
