//! Areas that only the parts `long-*` of `make test-full` test.

mod block_devices;
mod bundle;
mod compose;
mod disks;
mod fault_injection;
mod iscsi;
mod planned_changes;
mod planned_losses;
mod recovery;
mod snapshot;
mod stolen_machine;
mod vm_rollback;
