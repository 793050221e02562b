//! The causes that are told apart, each in one word. Programs rely on the words: they are only ever added to.

macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $word:ident,)+) => {
        /// A cause. Of two troubles that are equally bad, the one whose reason stands first here is told first: it may cause the other.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reason {
            $($(#[doc = $doc])+ $word,)+
        }

        impl Reason {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$word,)+];

            /// The word.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$word => stringify!($word),)+
                }
            }
        }
    };
}

reasons! {
    /// Nobody leads the store.
    NoQuorum,
    /// A backup is being restored, and no controller runs.
    Restoring,
    /// A machine that votes is silent.
    VoterDown,
    /// A machine is silent.
    NodeDown,
    /// Reconciliation of an object is suspended after a panic.
    Quarantined,
    /// A machine says that it cannot run pods.
    NodeNotReady,
    /// The store takes no new objects.
    StoreFull,
    /// More is asked than the leader can do.
    Overloaded,
    /// The pod network has no part for another node, or for few.
    PodNetworkFull,
    /// A machine's disk is full.
    DiskFull,
    /// A machine is short of memory or of processes.
    NodePressure,
    /// A machine's disk is slow.
    DiskSlow,
    /// A machine's disk is dying.
    DiskFailing,
    /// A machine's clock is not that of the others.
    ClockSkewed,
    /// A machine's packets are larger than its network carries.
    MTUTooLarge,
    /// The nameservers of a machine do not answer.
    NameserversSilent,
    /// A machine has a device without a driver.
    DriverMissing,
    /// A machine has not taken a config.
    ConfigRefused,
    /// A blank machine waits to be let in.
    NotApproved,
    /// A new version has not worked, and the machines go back.
    UpgradeFailed,
    /// A machine does not take the image of a new version.
    UpgradeRefused,
    /// A disruption budget keeps pods on a node that is to be emptied.
    DrainBlocked,
    /// A webhook does not answer.
    WebhookDown,
    /// The server of an APIService does not answer.
    APIServiceDown,
    /// A policy, a webhook or the namespace's level of security does not let pods be made.
    PolicyForbids,
    /// A quota or a LimitRange does not let pods be made.
    QuotaExceeded,
    /// The API does not let pods be made, for another reason.
    CreateRefused,
    /// The registry has no such image, or its name is none.
    ImageNotFound,
    /// The registry wants a password, and the pod has none: it names no Secret, or one that is not there.
    PullSecretMissing,
    /// The registry does not take the pod's password.
    PullSecretRefused,
    /// The registry cannot be reached, or is not believed.
    RegistryUnreachable,
    /// The image cannot be had, for another reason.
    PullFailed,
    /// A ConfigMap, a Secret or a key of one is not there.
    ConfigMissing,
    /// The volume of a claim is gone.
    VolumeLost,
    /// No machine that is there has a copy of a replicated volume that is in sync.
    VolumeClosed,
    /// A replicated volume has fewer copies in sync than it should.
    VolumeDegraded,
    /// A StorageClass, IngressClass or GatewayClass does not exist.
    ClassMissing,
    /// No free volume will do for a claim, and nobody makes one.
    NoVolumeMatches,
    /// The provisioner of a claim fails, or is silent.
    ProvisioningFailed,
    /// The claim of a pod is not there.
    ClaimMissing,
    /// Another node or pod has a volume that is for one.
    VolumeBusy,
    /// The driver of a volume cannot grow it.
    GrowthFailed,
    /// A volume cannot be made, for another reason.
    VolumeFailed,
    /// A container or its pod cannot be made, or its program cannot be run.
    StartFailed,
    /// A port of the node is in use.
    PortTaken,
    /// The nodes have a taint that the pod does not tolerate.
    Tainted,
    /// No node has room.
    NoRoom,
    /// No node is one that the pod asks for, or may be on.
    NoNodeMatches,
    /// No scheduler takes the pod, or a gate holds it.
    NotScheduled,
    /// A container took more memory than it may.
    OutOfMemory,
    /// A container ends again and again.
    CrashLoop,
    /// A probe fails.
    ProbeFailing,
    /// A pod had to leave its node.
    Evicted,
    /// A pod has failed for good.
    PodFailed,
    /// A Job has failed for good.
    JobFailed,
    /// A rollout has missed its deadline, for no cause that its pods show.
    RolloutStuck,
    /// A Service selects no pod.
    NoPodMatches,
    /// A Service leads to a port that its pods do not have.
    WrongTargetPort,
    /// A Service has nothing behind it, for another reason.
    NoEndpoints,
    /// A LoadBalancer has no address.
    NoAddress,
    /// No node announces the address of a LoadBalancer.
    NotAnnounced,
    /// An Ingress or route refers to a Service or port that does not exist.
    BackendMissing,
    /// A Gateway or route is not accepted, or its references do not resolve.
    NotAccepted,
    /// A backup was not taken, or lacks something.
    BackupFailed,
    /// The latest backup cannot be read.
    RehearsalFailed,
    /// Finalizers keep what was deleted.
    FinalizerWaits,
    /// A namespace has more to read than one look may: not all of it was examined.
    Incomplete,
    /// A node is cordoned.
    Cordoned,
    /// Somebody has paused or suspended it.
    Paused,
    /// Machines go to another version.
    Upgrading,
    /// It is on its way.
    Starting,
    /// It ends.
    Ending,
    /// Nothing is wrong.
    Fine,
}
