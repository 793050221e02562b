//! Known-bad behaviours of a node's pods; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// What builds and takes down a pod does not wait for what came before.
    BuildOutOfOrder,
}
