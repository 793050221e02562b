//! Bugs that test builds can switch on in cluster bootstrap, to check that the tests detect them (mutation testing); see
//! [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// A machine releases its accepted set when a member of the set is unreachable.
    ReleaseUnseen,
    /// A machine announces its accepted set without syncing it to disk.
    AcceptUnsynced,
    /// A machine proposes a set that its other members have not chosen.
    ProposeUnchosen,
}
