//! Long-running requests served by pods or machines, and their streaming protocols.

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
