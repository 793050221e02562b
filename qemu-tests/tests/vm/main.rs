//! End-to-end tests of the shipped image. They share one executable to save compile and link time.
//!
//! Tests in a module named `native` use the native provider; the others boot QEMU. `make test` runs those in `native` and
//! [`smoke`], unless they are also in a module named `long`. `make test-full` runs all except [`suites`], and
//! `make test-release` runs those too.

mod add_ons;
mod admin_key;
mod binary_size;
mod boot;
mod boot_slots;
mod bootstrap;
mod capacity;
mod client_expectations;
mod clients;
mod consistency;
mod crash_logs;
mod devices;
mod dhcp_servers;
mod diagnosis;
mod endpoint_draining;
mod error_reporting;
mod hardening;
mod hardware;
mod image_builders;
mod import;
mod installer;
mod kernel;
mod life;
mod long;
mod machine_config;
mod machine_management;
mod machine_removal;
mod maintenance_pause;
mod monitoring;
mod mounts;
mod multi_node;
mod native;
mod operations;
mod operators;
mod outbound;
mod owner_guides;
mod plan;
mod pod_environment;
mod power_loss;
mod process_restart;
mod protected_routes;
mod registry;
mod release;
mod remedies;
mod repair;
mod replicated_volumes;
mod restore;
mod rig;
mod s3_server;
mod single_node;
mod smoke;
mod suites;
mod traffic;
mod two_machines;
mod undelete;
mod upgrade_losses;
mod upgrade_validation;
mod volume_copy;
mod volume_move;
mod volume_repair;
mod volumes;
mod workloads;
