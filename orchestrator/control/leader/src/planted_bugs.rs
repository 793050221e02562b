//! Injected leader bugs for mutation testing; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// Heartbeats are processed only when the leader has no other work.
    BeatsWaitBehindWork,
}
