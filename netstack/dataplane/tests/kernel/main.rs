//! Dataplane tests against the kernel, with nodes and pods as network namespaces.

mod affinity;
mod conntrack;
mod namespace;
mod overlay;
mod scale;
mod service_types;
mod services;
mod topology;
mod underlay;
