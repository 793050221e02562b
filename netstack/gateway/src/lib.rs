//! The proxy behind Ingresses and Gateways: it is given a [`table::Table`], and passes requests on as that says.
//!
//! ```text
//!  node ── control ──► Proxy ── table ──► routing
//!                        │                   │
//!  stranger ── port ──► connection ──► request ──► backend ──► pod
//!                        └── TLS that is passed through ──┘
//! ```
//!
//! It knows nothing of the cluster: what objects mean, and which of two rules comes first, is decided before (`podium_gateway_routes`). On a
//! machine it is a process of its own that has given up all but its ports ([`process`]).
//!
//! Invariants: a new table closes no connection; a request is passed on as it was matched, path and headers; whatever a stranger can
//! hold has an end in number and in time.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod access_log;
mod backend;
mod body;
mod connection;
pub mod control;
mod idle_timeout;
pub mod path;
pub mod process;
mod proxy;
mod request;
mod routing;
pub mod table;
mod tls;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use proxy::{Options, Proxy};

/// No holder of a lock here can leave it half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
