//! Injected pod lifecycle bugs for mutation testing; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// Setup and teardown commands do not wait for earlier serial commands.
    BuildOutOfOrder,
}
