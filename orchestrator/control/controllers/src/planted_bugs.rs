//! Deliberate controller bugs that a test build can switch on, to check that the tests detect them (mutation testing).
//! See [`podium_planted_bugs`].

podium_planted_bugs::define! {
    /// The scheduler binds a pod that it has already bound.
    DoubleBind,
    /// A Deployment's new ReplicaSet is scaled up regardless of `maxSurge`.
    ExceedSurge,
    /// A controller adopts objects that another controller owns.
    AdoptForeignPod,
    /// The scheduler counts a terminating pod's resources as free.
    ForgetTerminatingPods,
    /// A pod is terminated as soon as one node, instead of every node, has removed it from its Service rules.
    FirstTableSpeaksForAll,
    /// A voter is replaced after being down for only a few seconds.
    ReplaceWhoReboots,
    /// Ineligible machines are promoted to voters.
    LetAnybodyVote,
    /// A machine is promoted before it has caught up with the Raft log.
    ElectWhoLags,
    /// An upgrade reboots a voter while another is down.
    TakeTwoVoters,
    /// An upgrade reboots a machine whose pods cannot be evicted.
    BootWhileBlocked,
    /// A version that has failed on one machine is tried on the next.
    GoOnAfterFallback,
    /// A machine stays cordoned after its upgrade.
    LeaveCordoned,
    /// The rollback version is determined after the upgrade fails instead of before it starts.
    ForgetWhatWasBefore,
    /// A StatefulSet reuses the name of a pod that is still terminating.
    ReuseNameOfEndingPod,
    /// A DaemonSet ignores its own pod until the pod is bound to a node.
    OverlookWaitingDaemon,
    /// A Job removes its finalizer from a finished pod without counting the pod.
    ReleaseUncounted,
    /// A CronJob infers its past runs only from the Jobs that still exist.
    ForgetLastRun,
    /// The scheduler ignores anti-affinity against pods that it has just placed.
    ForgetFreshNeighbours,
    /// A pod preempts a pod of equal priority.
    PreemptEquals,
    /// An HPA scales down as soon as the load falls.
    ShrinkAtOnce,
    /// A tenant keeps capacity that it borrowed while other tenants had no demand.
    KeepWhatWasLent,
    /// A Released PersistentVolume is offered to another PVC.
    OfferReleasedVolume,
    /// A volume is detached from a node with no pod for it, even if the node reports it in use.
    DetachWhileInUse,
    /// A deleted PVC is removed while a pod uses it.
    DropClaimInUse,
    /// A deleted volume's data is erased while its PVC is still bound.
    EraseWithDeletedVolume,
    /// A node keeps announcing an address regardless of its own health and of the endpoints.
    KeepUnfitAnnouncer,
}
