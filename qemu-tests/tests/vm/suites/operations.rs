//! Operations suite: backup, joining, key rotation and failing disks, beyond what `vm::operations` covers. `make suite ONLY=operations` runs
//! it.

mod backup;
mod certificates;
mod joining;
mod pod_cidr_growth;
mod slow_disks;
