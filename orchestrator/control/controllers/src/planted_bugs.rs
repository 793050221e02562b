//! Known-bad behaviours of controllers; see [`podium_types::switched_bugs`].

podium_types::switched_bugs! {
    /// The scheduler binds a pod that it has already bound.
    DoubleBind,
    /// A Deployment's new ReplicaSet is scaled up without looking at the surge.
    ExceedSurge,
    /// A controller takes over objects that another one owns.
    AdoptForeignPod,
    /// The scheduler counts a terminating pod's share of a node as free.
    ForgetTerminatingPods,
    /// A pod is told to end when the first node has taken it out of its service table, and not the last.
    FirstTableSpeaksForAll,
    /// A voter that is away for some seconds has lost its seat.
    ReplaceWhoReboots,
    /// Machines vote that nobody has allowed to.
    LetAnybodyVote,
    /// A machine gets a vote before it has the log.
    ElectWhoLags,
    /// An upgrade reboots a voter while another is away.
    TakeTwoVoters,
    /// An upgrade cordons a machine whose pods may not leave it.
    CordonWhileBlocked,
    /// A version that has failed on one machine is tried on the next.
    GoOnAfterFallback,
    /// A machine that is back from its upgrade gets no pods.
    LeaveCordoned,
    /// Which version ran before is looked up when the new one has failed, and not before it is tried.
    ForgetWhatWasBefore,
    /// A StatefulSet takes the name of a pod for free that is only told to end.
    ReuseNameOfEndingPod,
    /// A DaemonSet does not see a pod of its own until that is on its node.
    OverlookWaitingDaemon,
    /// A Job lets go of a pod that has ended without putting that on record.
    ReleaseUncounted,
    /// A CronJob knows what it has started by the Jobs that are still there.
    ForgetLastRun,
    /// The scheduler keeps a pod from those that it shuns, except from those that it has only just placed.
    ForgetFreshNeighbours,
    /// A pod takes the place of one that is as important.
    PreemptEquals,
    /// An autoscaler gives replicas away as soon as the load falls.
    ShrinkAtOnce,
    /// A tenant keeps what it has taken while others did not ask.
    KeepWhatWasLent,
    /// A volume whose claim is gone is offered to the next.
    OfferReleasedVolume,
    /// A volume is taken from a node that has no pod for it, whatever the node says that it has open.
    DetachWhileInUse,
    /// A claim that is deleted goes while a pod has it.
    DropClaimInUse,
    /// The bytes of a volume that is deleted are erased while its claim still has it.
    EraseWithDeletedVolume,
    /// A node goes on announcing an address whatever becomes of it and of the endpoints.
    KeepUnfitAnnouncer,
}
