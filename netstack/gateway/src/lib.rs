//! The reverse proxy for Ingress and Gateway API, the counterpart of ingress-nginx's or Envoy's data plane. It routes
//! requests by a [`table::Table`].
//!
//! ```text
//!  node ── control ──► Proxy ── table ──► routing
//!                        │                   │
//!  client ── port ──► connection ──► request ──► backend ──► pod
//!                        └── TCP, TLS passthrough ──┘
//! ```
//!
//! It knows no API objects: `podium_gateway_routes` translates them and orders the rules. On a machine it runs as a
//! separate unprivileged [`process`].
//!
//! Invariants: a table update closes no connection; a request is forwarded with the path and headers that were matched;
//! every resource that a client can hold is limited in amount and time.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod access_log;
mod backend;
mod backend_tls;
mod body;
mod client_certificate;
mod compression;
mod connection;
pub mod control;
mod idle_timeout;
pub mod process;
mod proxy;
mod proxy_protocol;
mod query_encoder;
mod rate_limit;
mod request;
mod request_id;
pub mod route_health;
mod routing;
mod small_write;
mod tls;
mod udp;

pub use podium_gateway_table as table;
pub use podium_gateway_table::{passwords, path, policy, template};
pub use proxy::{Options, Proxy};
