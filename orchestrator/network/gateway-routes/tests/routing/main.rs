//! Ingress and Gateway API integration tests. Objects are translated and served on loopback to check statuses and request routing.

mod backend;
mod cluster;
mod fixture;
mod gateways;
mod grpc_routes;
mod http_routes;
mod ingresses;
mod proxy;
mod tls_routes;
