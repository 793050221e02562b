//! Ingress and Gateway API integration tests. Objects are translated and served on loopback to check statuses and
//! request routing. `make test-crate` also runs them for `podium-gateway-routes` and `podium-gateway-table`.

mod access_policies;
mod access_rules;
mod acme;
mod annotations;
mod backend;
mod backend_tls;
mod borrowed_certificates;
mod cluster;
mod compression;
mod dedicated;
mod fixture;
mod foreign_policies;
mod gateways;
mod grpc_routes;
mod headers;
mod host_protection;
mod http_routes;
mod ingresses;
mod model;
mod nginx;
mod proxy;
mod tcp_udp_routes;
mod tls_routes;
