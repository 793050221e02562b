//! Networking on a node: pod network, service proxy, DNS, overlay, NetworkPolicy enforcement and gateway.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod api_proxy;
pub mod dns;
pub mod gateway;
pub mod ip_families;
pub mod load_balancer_announcer;
pub mod network_policy_enforcement;
pub mod overlay;
pub mod pod_network;
pub mod service_proxy;
