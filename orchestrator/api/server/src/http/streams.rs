//! Requests that a pod or a machine answers, for as long as it takes, and the protocols that carry them.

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
