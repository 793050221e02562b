//! Pod lifecycle tests against a fake node in virtual time.

#[path = "lifecycle/adoption.rs"]
mod adoption;
#[path = "lifecycle/events.rs"]
mod events;
#[path = "lifecycle/fake_runtime.rs"]
mod fake_runtime;
#[path = "lifecycle/pod_updates.rs"]
mod pod_updates;
#[path = "lifecycle/random.rs"]
mod random;
#[path = "lifecycle/readiness_resync.rs"]
mod readiness_resync;
#[path = "lifecycle/restarts.rs"]
mod restarts;
#[path = "lifecycle/sidecars.rs"]
mod sidecars;
