//! Bugs that test builds can switch on in volume replication, to check that the tests detect them (mutation testing);
//! see [`podium_planted_bugs`].

podium_planted_bugs::define! {
    /// A node with a stale replica takes over.
    StaleTakesOver,
    /// The new primary opens the volume without fencing the old one.
    OpenUnfenced,
    /// The new primary leaves the other replicas marked in sync but writes without them.
    OthersStayInSync,
    /// A former primary ignores that another node has taken over, and treats the successor's status as its own.
    IgnoreSuccessor,
    /// Held I/O is released before the replica is marked stale.
    ReleaseBeforeCommit,
    /// A joining replica's held I/O is released while the commit that marks it in sync may still be applied.
    ReleaseInDoubt,
    /// The last in-sync replica is marked stale.
    LastCopyStale,
    /// A replica is marked in sync while it is still resyncing.
    InSyncTooSoon,
    /// A replica rejoins while another resyncs.
    JoinDuringResync,
    /// A rebooted replica is exported while it still counts as in sync.
    OfferAfterReboot,
    /// A replica that was never in sync receives only the dirty blocks instead of a full copy.
    PartialForNew,
    /// No RAID slots are reserved for absent replicas, so the writes they miss are not tracked.
    NoSlotsKept,
    /// Held I/O is released while the pods are still running.
    AbandonBeforeKill,
    /// An older revision of the ReplicatedVolume replaces a newer one in the reconciler.
    RecordGoesBack,
    /// A snapshot is taken of a stale replica.
    SnapshotOfStale,
    /// Pods keep using a volume that has fewer than its minimum of in-sync replicas.
    WriteBelowMinimum,
}
