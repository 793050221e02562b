//! Long-running requests that the API server relays to a pod or machine (logs, exec, attach, port-forward and proxy),
//! and their streaming protocols.

mod connect;
mod exec;
pub(super) mod logs;
mod machine;
mod multiplex;
pub(super) mod pod;
mod port_forward;
pub(super) mod proxy;
pub(super) mod spdy;
pub(super) mod websocket;

pub(super) fn log_upgrade_failure(error: &hyper::Error) {
    tracing::debug!(%error, "failed to upgrade the connection to a streaming protocol");
}
