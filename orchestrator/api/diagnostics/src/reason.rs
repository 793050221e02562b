//! Machine-readable diagnosis reasons. Clients depend on them, so reasons are only ever added.

macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $word:ident,)+) => {
        /// The cause of a problem. At equal severity, a reason declared earlier is listed first, because it may cause
        /// the later one.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reason {
            $($(#[doc = $doc])+ $word,)+
        }

        impl Reason {
            pub const ALL: &'static [Self] = &[$(Self::$word,)+];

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
    /// The store has no leader.
    NoQuorum,
    /// A backup is being restored, and no controller runs.
    Restoring,
    /// A voter is unreachable.
    VoterDown,
    /// A promotion or demotion has not been carried out.
    VotingPending,
    /// No second machine has a copy of the only voter's store.
    NoStoreCopy,
    /// The store is outgrowing the memory of a witness.
    WitnessTooSmall,
    /// A machine lacks a config patch, or the machines disagree on a shared setting.
    ConfigDrift,
    /// A machine keeps trying to join, and is refused.
    JoinRefused,
    /// A voter's history conflicts with that of the others.
    Diverged,
    /// A second machine has the same identity.
    Cloned,
    /// A machine is permanently banned, and still has a Node.
    Expelled,
    /// A machine with the cluster's token has founded another cluster.
    SecondCluster,
    /// A machine of this cluster runs without a Machine object.
    Unregistered,
    /// A machine is unreachable.
    NodeDown,
    /// A drained reboot or shutdown is in progress or blocked.
    MachineOperation,
    /// Reconciliation of an object is suspended after a panic.
    Quarantined,
    /// A machine reports that it cannot run pods.
    NodeNotReady,
    /// The store is full and rejects new objects.
    StoreFull,
    /// The store is nearly full.
    StoreFilling,
    /// The leader cannot keep up with the load.
    Overloaded,
    /// The pod network has few or no pod CIDRs left for new nodes.
    PodNetworkFull,
    /// A machine's disk is full.
    DiskFull,
    /// A machine's disk is nearly full.
    DiskFilling,
    /// A machine is under memory or PID pressure.
    NodePressure,
    /// A machine's disk is slow.
    DiskSlow,
    /// A machine's disk is failing.
    DiskFailing,
    /// A machine's clock differs from the other machines' clocks.
    ClockSkewed,
    /// A machine's MTU exceeds the path MTU of its network.
    MTUTooLarge,
    /// A machine's nameservers are not responding.
    NameserversSilent,
    /// A machine has a device without a driver.
    DriverMissing,
    /// A disk in `machine.disks` is not mounted.
    DataDiskMissing,
    /// A machine has rejected a machine config.
    ConfigRefused,
    /// A machine runs from its installation medium.
    NotInstalled,
    /// A machine has refused work because of a capacity limit.
    LimitReached,
    /// An unprovisioned machine is waiting for approval.
    NotApproved,
    /// A new version has failed, and the machines are rolling back.
    UpgradeFailed,
    /// A machine rejects the image of a new version.
    UpgradeRefused,
    /// A PodDisruptionBudget blocks a node drain.
    DrainBlocked,
    /// A webhook is not responding.
    WebhookDown,
    /// An aggregated API server is not responding.
    APIServiceDown,
    /// An admission policy, a webhook or the namespace's Pod Security level denies pod creation.
    PolicyForbids,
    /// A ResourceQuota or a LimitRange denies pod creation.
    QuotaExceeded,
    /// The API server rejects pod creation for another reason.
    CreateRefused,
    /// The API server keeps refusing another write of a controller.
    WriteRefused,
    /// The registry has no such image, or the image name is invalid.
    ImageNotFound,
    /// The registry requires credentials, and the pod's image pull Secret is unset or does not exist.
    PullSecretMissing,
    /// The registry rejects the pod's credentials.
    PullSecretRefused,
    /// The registry is unreachable or untrusted.
    RegistryUnreachable,
    /// The image pull fails for another reason.
    PullFailed,
    /// A ConfigMap, a Secret or one of their keys does not exist.
    ConfigMissing,
    /// A PVC's volume is lost.
    VolumeLost,
    /// No available machine has an in-sync replica of a replicated volume.
    VolumeClosed,
    /// The server of a shared volume cannot start.
    ExportFailed,
    /// A volume has no free space or inodes.
    VolumeFull,
    /// A volume is nearly full.
    VolumeFilling,
    /// A replicated volume has fewer in-sync replicas than desired.
    VolumeDegraded,
    /// A comparison found different data in the replicas of a volume.
    ReplicasDiffer,
    /// e2fsck could not repair a volume's file system.
    VolumeDamaged,
    /// A requested repair waits for the volume's next mount.
    RepairPending,
    /// A StorageClass, IngressClass or GatewayClass does not exist.
    ClassMissing,
    /// No available PersistentVolume matches a PVC, and no provisioner will create one.
    NoVolumeMatches,
    /// A PVC's provisioner fails or does not respond.
    ProvisioningFailed,
    /// A pod's PVC does not exist.
    ClaimMissing,
    /// An exclusive volume is in use by another node or pod.
    VolumeBusy,
    /// The driver cannot expand a volume.
    GrowthFailed,
    /// A volume cannot be set up for another reason.
    VolumeFailed,
    /// A container or its pod sandbox cannot be created, or its command cannot be executed.
    StartFailed,
    /// A host port is in use.
    PortTaken,
    /// The nodes have a taint that the pod does not tolerate.
    Tainted,
    /// No node has enough free resources.
    NoRoom,
    /// No node satisfies the pod's placement constraints.
    NoNodeMatches,
    /// No scheduler handles the pod, or a scheduling gate blocks it.
    NotScheduled,
    /// A manifest is valid, but its parts do not fit together.
    Misconfigured,
    /// A container keeps its files in its writable layer, while its PVC is empty.
    DataOutsideVolume,
    /// A container was OOM-killed.
    OutOfMemory,
    /// A container exits repeatedly.
    CrashLoop,
    /// A probe fails.
    ProbeFailing,
    /// A pod was evicted from its node.
    Evicted,
    /// A pod has failed permanently.
    PodFailed,
    /// A Job has failed permanently.
    JobFailed,
    /// A rollout exceeded its progress deadline, and its pods show no cause.
    RolloutStuck,
    /// The conditions of an operator's object say that it is not ready.
    OwnerNotReady,
    /// A CronJob starts no Job, because an earlier one has not ended.
    RunsSkipped,
    /// A ConfigMap or Secret has changed since a container read it.
    ConfigOutdated,
    /// A Service selects no pod.
    NoPodMatches,
    /// A Service targets a port that its pods do not declare.
    WrongTargetPort,
    /// A pod does not listen on the port that a Service targets.
    PortClosed,
    /// The host firewall drops a published port.
    FirewallBlocks,
    /// A NetworkPolicy exceeds the limits of a node, and is not fully applied.
    PolicyLimit,
    /// A policy of another network plugin exists, and nothing enforces it.
    PolicyNotEnforced,
    /// NetworkPolicies drop a pod's DNS queries, or all connections to a Service.
    TrafficDenied,
    /// A Service has no ready endpoints for another reason.
    NoEndpoints,
    /// Another load balancer controller keeps overwriting the address of a LoadBalancer.
    AddressConflict,
    /// A LoadBalancer has no address.
    NoAddress,
    /// No node announces the address of a LoadBalancer.
    NotAnnounced,
    /// An Ingress or route refers to a Service or port that does not exist.
    BackendMissing,
    /// A Gateway or route is not accepted, or its references do not resolve.
    NotAccepted,
    /// The gateway answers the requests for an Ingress or route with errors.
    RequestsFail,
    /// Another namespace owns an Ingress's host.
    HostConflict,
    /// A certificate has expired or cannot be used.
    CertificateInvalid,
    /// A certificate expires soon.
    CertificateExpiring,
    /// An ACME order has failed.
    CertificateFailed,
    /// A HorizontalPodAutoscaler cannot scale its target.
    CannotScale,
    /// A RoleBinding refers to a role or ServiceAccount that does not exist.
    BindingBroken,
    /// A backup failed or is incomplete.
    BackupFailed,
    /// A scheduled backup has not been taken.
    BackupOverdue,
    /// The latest backup cannot be read.
    RehearsalFailed,
    /// Finalizers block a deletion.
    FinalizerWaits,
    /// An object has recent Warning Events that no other diagnosis explains.
    WarningEvents,
    /// Not everything was examined: there is more data than one request may read, or an object is unreadable.
    Incomplete,
    /// A node is cordoned.
    Cordoned,
    /// The object is paused or suspended.
    Paused,
    /// Machines are being upgraded.
    Upgrading,
    /// The object is starting.
    Starting,
    /// The object is terminating.
    Ending,
    /// Nothing is wrong.
    Fine,
}
