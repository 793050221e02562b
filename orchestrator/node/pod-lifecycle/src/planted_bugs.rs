//! Bugs that test builds can switch on in the pod lifecycle, to check that the tests detect them (mutation testing); see
//! [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// Setup and teardown commands do not wait for earlier serial commands.
    BuildOutOfOrder,
}
