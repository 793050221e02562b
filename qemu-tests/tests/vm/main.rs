//! Scenarios that boot the shipped image in QEMU. They share one executable to save compile and link time.

mod boot;
mod bundle;
mod clients;
mod disks;
mod forming;
mod input;
mod kernel;
mod kills;
mod mounts;
mod network;
mod pause;
mod power;
mod recorder;
mod recovery;
mod redis;
mod refusals;
mod replicated;
mod rig;
mod settings;
mod slots;
mod snapshot;
mod three;
mod traffic;
mod withdrawal;
mod workloads;
mod years;
