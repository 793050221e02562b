//! Objects, translated and served on the loopback: what they are told, and where requests go.

mod backend;
mod cluster;
mod fixture;
mod gateways;
mod grpc_routes;
mod http_routes;
mod ingresses;
mod proxy;
mod tls_routes;
