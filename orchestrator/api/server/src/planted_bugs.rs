//! Deliberate API server bugs that a test build can switch on, to check that the cluster simulator detects them (mutation testing). See
//! [`podium_planted_bugs`].

podium_planted_bugs::define! {
    /// A cluster IP is allocated without checking that it is free.
    AddressReused,
    /// An update ignores its resourceVersion precondition.
    UpdateIgnoresResourceVersion,
    /// A deletion ignores its UID precondition.
    DeleteIgnoresUid,
    /// A pod that has a node is bound again.
    BindOverwrites,
    /// Objects are created in namespaces that are being deleted.
    CreateInTerminatingNamespace,
    /// Quota usage is added without checking for concurrent updates.
    QuotaWithoutGuard,
    /// A node's watch stream starts one revision too late.
    FeedSkipsRevision,
}

/// The bugs that the model test of restores detects.
pub mod trash {
    podium_planted_bugs::define! {
        /// A claim that the garbage collector deletes does not reach the trash.
        CollectedClaimIsErased,
    }
}

/// The bugs that the model test of revocations detects.
pub mod revocations {
    podium_planted_bugs::define! {
        /// `spec.voting` of an expelled Machine can be changed.
        ExpulsionCanBeLifted,
        /// A rotation revokes only the configured admin key of the voter that handles it.
        OtherConfigsIgnored,
        /// A restore takes the admin keys from the backup.
        RestoreReplacesAdminKeys,
    }
}
