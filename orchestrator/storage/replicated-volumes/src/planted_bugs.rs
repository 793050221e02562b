//! Known-bad decisions about replicated volumes; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// A node takes the volume although its copy is stale.
    StaleTakesOver,
    /// The new writer opens without fencing the old one.
    OpenUnfenced,
    /// The new writer leaves the other copies in sync, and writes without them.
    OthersStayInSync,
    /// A writer takes its successor's record for its own.
    IgnoreSuccessor,
    /// A gate is released before its copy is stale.
    ReleaseBeforeCommit,
    /// The gate of a copy that joins is released, although the commit that it is in sync may still be made.
    ReleaseInDoubt,
    /// The last copy in sync is called stale.
    LastCopyStale,
    /// A copy is called in sync while it is brought up to date.
    InSyncTooSoon,
    /// A copy that has rebooted is offered while it counts as in sync.
    OfferAfterReboot,
    /// A copy that has never been in sync gets only what is marked as changed.
    PartialForNew,
    /// No slots are kept for copies that are away, so that what they miss is forgotten.
    NoSlotsKept,
    /// Gates are let go while the pods live.
    AbandonBeforeKill,
    /// An older record replaces a newer one.
    RecordGoesBack,
    /// A snapshot is taken of a copy that is stale.
    SnapshotOfStale,
    /// Pods keep a volume that has dropped below its minimum of in-sync replicas.
    WriteBelowMinimum,
}
