//! Deliberate bugs that a test build can switch on, to check that the model test detects them. See
//! [`podium_planted_bugs`].

podium_planted_bugs::define! {
    /// A copy of the same object counts as restored, whichever deletion, backup or import it came from.
    OriginIsIgnored,
    /// A claim that exists is left unchanged, and its workload starts on it.
    ExistingClaimIsAccepted,
}
