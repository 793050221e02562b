//! Networking suite, for tests that need more machines or time than `vm::traffic`. `make suite ONLY=traffic` runs it.

mod dual_stack;
mod gateway;
mod load_balancer;
mod network_policy;
mod services;
mod subnets;
