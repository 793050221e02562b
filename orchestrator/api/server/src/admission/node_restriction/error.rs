//! The reasons for which the NodeRestriction plugin rejects a write.

use std::net::IpAddr;

use podium_types::kinds::podium::replicated_volume::transition::StatusError;

/// A write that a node may not make. The text completes a sentence that starts with the node's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeWriteError {
    #[error("can not create {0}")]
    Creation(&'static str),
    /// The object is bound to another node. Holds the attempted action, such as `delete pods`.
    #[error("can only {0} with spec.nodeName set to itself")]
    OtherNode(&'static str),
    /// The object, of this kind, is named after another node.
    #[error("can only access {0} with the same name as the requesting node")]
    OtherName(&'static str),
    #[error("is not allowed to modify {0}")]
    Modified(String),
    #[error("can not connect to pods")]
    PodConnection,

    #[error("requested token not bound to a pod")]
    TokenWithoutPod,
    #[error("requested token with a pod binding without a uid")]
    TokenWithoutUid,
    #[error("requested token bound to a pod scheduled on a different node")]
    TokenForOtherNode,
    #[error("may only request 0 or 1 audiences")]
    SeveralAudiences,
    #[error("requested audience {0:?}, which is not found in pod spec volume")]
    UndeclaredAudience(String),

    #[error("is not allowed to remove or modify taints")]
    TaintRemoved,
    #[error("is not allowed to mark itself out of service")]
    OutOfService,
    #[error("is not allowed to modify labels: {0}")]
    ReservedLabels(String),
    #[error("can only have its own name in the label kubernetes.io/hostname")]
    OtherHostname,

    #[error("is not allowed to add to status.volumesAttached")]
    VolumeAttached,
    #[error("can only name its Node as the owner of its CSINode")]
    OtherOwner,
    #[error("can not write a malformed ReplicatedVolume: {0}")]
    MalformedVolume(#[source] serde_json::Error),
    /// The replication protocol does not permit this change of a ReplicatedVolume's status.
    #[error("{0}")]
    VolumeTransition(StatusError),

    #[error("is not allowed to call itself a voter")]
    ClaimsToVote,
    #[error("is not allowed to take the public key of machine {machine:?}")]
    KeyTaken { machine: String },
    #[error("is not allowed to take address {address} of machine {machine:?}")]
    AddressTaken { address: IpAddr, machine: String },
}
