//! Bugs that test builds can switch on in the store, to check that the simulator detects them (mutation testing).

podium_planted_bugs::define! {
    /// Log records count as durable before they were synced.
    AcknowledgeBeforeSync,
    /// A linearizable read returns the locally applied state.
    StaleRead,
    /// Every seventh event never reaches a watcher.
    LostWatchEvent,
    /// Two transactions of one batch share a revision.
    ReusedRevision,
    /// The events of a transaction share a revision at every feature level.
    SharedRevision,
    /// Outcomes are not recorded, so a retried transaction is applied twice.
    ForgottenTransactionId,
    /// `Guard::At` passes whenever the key exists.
    SkipGuard,
    /// A torn record at the end of the log is kept, and later records are appended after it.
    TornTailKept,
    /// A vote request is granted before the vote is durable.
    VoteNotSynced,
    /// Every sixteenth key is left out of a snapshot.
    SnapshotDropsKey,
    /// A member adopts a later recovery epoch from a message, instead of stopping.
    FollowLaterEpoch,
    /// A member follows a leader whose history conflicts with its own.
    IgnoreDivergence,
}
