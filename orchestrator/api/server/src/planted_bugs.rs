//! Deliberate API server bugs that a test build can switch on, to check that the cluster simulator detects them (mutation testing). See
//! `podium_store::planted_bugs`.

podium_store::planted_bugs! {
    /// A cluster IP is allocated without checking that it is free.
    AddressReused = "address_reused",
    /// An update ignores its resourceVersion precondition.
    UpdateIgnoresResourceVersion = "update_ignores_resource_version",
    /// A deletion ignores its UID precondition.
    DeleteIgnoresUid = "delete_ignores_uid",
    /// A pod that has a node is bound again.
    BindOverwrites = "bind_overwrites",
    /// Objects are created in namespaces that are being deleted.
    CreateInTerminatingNamespace = "create_in_terminating_namespace",
    /// Quota usage is added without checking for concurrent updates.
    QuotaWithoutGuard = "quota_without_guard",
    /// A node's watch stream starts one revision too late.
    FeedSkipsRevision = "feed_skips_revision",
}
