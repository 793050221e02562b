//! Shim tests with real containers, as root on the host's kernel. The host may keep its controllers in cgroup v1, so
//! the VM tests cover memory, CPU and PID limits. These tests only check that a missing controller fails when a limit
//! needs it.

mod hotplug;
mod lifecycle;
mod long;
mod mounts;
mod namespaces;
mod populations;
mod processes;
mod security;
mod streams;
mod support;
