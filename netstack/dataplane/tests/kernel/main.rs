//! The data path against the kernel: nodes and their pods as network namespaces, real connections between them.

mod affinity;
mod namespace;
mod overlay;
mod scale;
mod service_types;
mod services;
mod topology;
mod underlay;
