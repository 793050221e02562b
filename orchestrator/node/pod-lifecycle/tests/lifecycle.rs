//! The lifecycle of a pod: against a node in miniature, in virtual time.

#[path = "lifecycle/adoption.rs"]
mod adoption;
#[path = "lifecycle/changes.rs"]
mod changes;
#[path = "lifecycle/denial.rs"]
mod denial;
#[path = "lifecycle/random.rs"]
mod random;
#[path = "lifecycle/restarts.rs"]
mod restarts;
#[path = "lifecycle/runtime.rs"]
mod runtime;
#[path = "lifecycle/sidecars.rs"]
mod sidecars;
#[path = "lifecycle/stories.rs"]
mod stories;
