//! Known-bad behaviours of forming; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// A machine lets go of the set that it has accepted when it does not see somebody of it.
    ReleaseUnseen,
    /// What a machine has accepted is not synced before it says so.
    AcceptUnsynced,
    /// A machine proposes a set that the others of it do not choose.
    ProposeUnchosen,
}
