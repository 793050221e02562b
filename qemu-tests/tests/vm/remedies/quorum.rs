//! Remedies for voter changes, lost voters, damaged stores and refused restores.
//!
//! `two_machines` and `long::vm_rollback` follow the remedies for learners, witnesses and diverged histories.

mod damaged_store;
mod lost_voters;
mod refused_restores;
mod voter_changes;
