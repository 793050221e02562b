//! Bugs that test builds can switch on in the pod lifecycle, to check that the tests detect them (mutation testing);
//! see [`podium_planted_bugs`].

podium_planted_bugs::define! {
    /// Setup and teardown commands do not wait for earlier serial commands.
    BuildOutOfOrder,
}
