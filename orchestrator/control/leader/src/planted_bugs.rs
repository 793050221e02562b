//! Known-bad behaviours of a leader; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// What the leader is told is heard when there is nothing else to do.
    BeatsWaitBehindWork,
}
